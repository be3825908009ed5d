"""Side effects of a front end's startup, between its fork and its first request."""

from typing import Any

import pytest

from tests.support import fork_server

pytestmark = pytest.mark.contract


@pytest.fixture(scope="module")
def prepared() -> Any:
    return fork_server.run_for_json("tests.contract.frontend.prepared_frontend", timeout_s=120)


def test_no_log_handler_is_closed(prepared: Any) -> None:
    """Closing a stalled handler would block."""
    assert not prepared["closed_handlers"]


def test_logging_config_does_not_disable_server_errors(prepared: Any) -> None:
    assert prepared["silent"] == []


def test_no_vllm_module_is_imported_after_fork(prepared: Any) -> None:
    """After an upgrade, a late import would mix two versions."""
    assert prepared["imported"] == []
