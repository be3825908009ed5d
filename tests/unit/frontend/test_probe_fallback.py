"""Probe responses while the supervisor is unresponsive."""

import json

import pytest

from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S
from elastic_daemon.frontend.middleware.control_proxy import ServingStatus, build_fallback_probe
from elastic_daemon.wire.frontend_messages import Membership

SERVING, HOLDING, REJECTING = (
    Membership(1, *state, "why", {}, {}) for state in ((True, True), (False, True), (False, False))
)


@pytest.mark.parametrize(
    ("serving_status", "last", "status", "healthy", "ready"),
    [
        (ServingStatus(SERVING), "ok", "recovering", True, True),
        (ServingStatus(SERVING), "starting", "recovering", True, True),
        (ServingStatus(SERVING, rejection_reason="full"), "ok", "recovering", True, False),
        (ServingStatus(SERVING, stopping=True), "ok", "stopping", False, False),
        (ServingStatus(HOLDING), "ok", "recovering", True, True),
        (ServingStatus(HOLDING), "unavailable", "unavailable", False, False),
        (ServingStatus(HOLDING), "starting", "starting", False, False),
        (ServingStatus(REJECTING), "ok", "unavailable", False, False),
    ],
)
def test_fallback_reports_whether_requests_are_served(serving_status, last, status, healthy, ready):
    health = json.dumps({"status": last}).encode()
    for path, expected in (("/health", healthy), ("/readyz", ready)):
        body, passed = build_fallback_probe(path, serving_status, health, 60)
        assert (body["status"], passed) == (status, expected)


def test_liveness_fails_after_the_supervisor_timeout():
    assert build_fallback_probe("/livez", ServingStatus(SERVING), b"{}", LIVENESS_TIMEOUT_S - 1) == (
        {"turning": True},
        True,
    )
    assert build_fallback_probe("/livez", ServingStatus(SERVING), b"{}", LIVENESS_TIMEOUT_S) == (
        {"turning": False},
        False,
    )
