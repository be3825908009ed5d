"""What a front end does between its fork and its first request."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support import fork_server

pytestmark = pytest.mark.contract


@pytest.fixture(scope="module")
def prepared() -> Any:
    return fork_server.run_for_json("tests.contract.frontend.prepared_frontend", timeout_s=120)


def test_it_closes_no_handler_of_the_log(prepared: Any) -> None:
    """It would wait for one that stands still."""
    assert not prepared["closed_handlers"]


def test_a_logging_configuration_silences_no_errors_of_the_server(prepared: Any) -> None:
    assert prepared["silent"] == []


def test_it_imports_nothing_of_vllm(prepared: Any) -> None:
    """After an upgrade it would mix two versions."""
    assert prepared["imported"] == []
