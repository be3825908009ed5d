"""What probes are told while the supervisor is silent."""

import json

import pytest

from elastic_daemon.api.paths import LIVENESS_TIMEOUT_S
from elastic_daemon.frontend.middleware.control_proxy import ServingStatus, build_fallback_probe
from elastic_daemon.wire.frontend_messages import Membership

SERVES, HOLDS, REFUSES = (
    Membership(1, *state, "why", {}, {}) for state in ((True, True), (False, True), (False, False))
)


@pytest.mark.parametrize(
    ("outlook", "last", "status", "healthy", "ready"),
    [
        (ServingStatus(SERVES), "ok", "recovering", True, True),
        (ServingStatus(SERVES), "starting", "recovering", True, True),
        (ServingStatus(SERVES, rejection_reason="full"), "ok", "recovering", True, False),
        (ServingStatus(SERVES, stopping=True), "ok", "stopping", False, False),
        (ServingStatus(HOLDS), "ok", "recovering", True, True),
        (ServingStatus(HOLDS), "unavailable", "unavailable", False, False),
        (ServingStatus(HOLDS), "starting", "starting", False, False),
        (ServingStatus(REFUSES), "ok", "unavailable", False, False),
    ],
)
def test_they_learn_whether_a_request_would_be_served(outlook, last, status, healthy, ready):
    health = json.dumps({"status": last}).encode()
    for path, expected in (("/health", healthy), ("/readyz", ready)):
        body, is_well = build_fallback_probe(path, outlook, health, 60)
        assert (body["status"], is_well) == (status, expected)


def test_liveness_fails_as_late_as_the_supervisor_s_own():
    assert build_fallback_probe("/livez", ServingStatus(SERVES), b"{}", LIVENESS_TIMEOUT_S - 1) == (
        {"turning": True},
        True,
    )
    assert build_fallback_probe("/livez", ServingStatus(SERVES), b"{}", LIVENESS_TIMEOUT_S) == (
        {"turning": False},
        False,
    )
