"""The loggers that flags and variables ask for are vLLM's."""

import importlib

import pytest
from vllm.config import VllmConfig

from elastic_daemon.vllm_compat import asked_logs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(
    "name", [*asked_logs.REQUESTS, asked_logs.BALANCE, asked_logs.COMPILATIONS, *asked_logs.BY_VARIABLE.values()]
)
def test_a_module_logs_under_that_name(name):
    assert importlib.import_module(name).logger.name == name


@pytest.mark.parametrize(("value", "asked"), [("", []), ("0", []), ("1", ["vllm.v1.worker.workspace"])])
def test_a_variable_that_is_off_asks_for_nothing(monkeypatch, value, asked):
    config = VllmConfig()
    monkeypatch.setenv("VLLM_DEBUG_WORKSPACE", value)
    assert list(asked_logs.asked_of(config)) == asked
