"""The loggers that flags and variables enable exist in vLLM."""

import importlib

import pytest
from vllm.config import VllmConfig

from elastic_daemon.vllm_compat import request_logging

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(
    "name",
    [
        *request_logging.REQUEST_LOGGERS,
        request_logging.EPLB_LOGGER,
        request_logging.JIT_LOGGER,
        *request_logging.LOGGER_BY_ENV_VAR.values(),
    ],
)
def test_logger_exists(name):
    assert importlib.import_module(name).logger.name == name


@pytest.mark.parametrize(("value", "loggers"), [("", []), ("0", []), ("1", ["vllm.v1.worker.workspace"])])
def test_variable_enables_its_logger_only_if_true(monkeypatch, value, loggers):
    config = VllmConfig()
    monkeypatch.setenv("VLLM_DEBUG_WORKSPACE", value)
    assert list(request_logging.get_requested_loggers(config)) == loggers
