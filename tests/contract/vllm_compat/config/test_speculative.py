"""Startup checks of speculative decoding."""

import contextlib
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.speculative import (
    SUPPORTED_METHODS,
    check_speculative_config,
)

pytestmark = pytest.mark.contract


def configured(adapters: object = None, **fields: Any) -> Any:
    speculative = {"method": "mtp", "rejection_sample_method": "standard", "num_speculative_tokens": 2}
    speculative |= {"draft_enable_eplb": True}
    speculative |= {"num_speculative_tokens_per_batch_size": None, "enable_adaptive_verification": False, **fields}
    return SimpleNamespace(
        device_config=SimpleNamespace(device_type="cuda"),
        lora_config=adapters,
        model_config=SimpleNamespace(is_hybrid=False),
        speculative_config=SimpleNamespace(**speculative),
    )


@pytest.mark.parametrize("method", SUPPORTED_METHODS)
def test_supported_methods_pass(method: str) -> None:
    check_speculative_config(configured(method=method), 4)


def test_config_without_speculation_passes() -> None:
    check_speculative_config(SimpleNamespace(speculative_config=None), 4)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("fields", "pattern"),
    [
        ({"method": "suffix"}, "method 'suffix' is not supported"),
        ({"method": "medusa"}, "method 'medusa' is not supported"),
        ({"rejection_sample_method": "synthetic"}, "rejection_sample_method 'synthetic'"),
        ({"rejection_sample_method": "fly"}, "rejection_sample_method 'fly'"),
        ({"enable_adaptive_verification": True}, "enable_adaptive_verification"),
        ({"adapters": "some"}, "with --enable-lora .*--experimental"),
    ],
)
def test_unsupported_settings_are_refused(fields: dict[str, Any], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        check_speculative_config(configured(**fields), 1)


@pytest.mark.parametrize(("device", "pattern"), [("cpu", "on CPU"), ("cuda", None)])
def test_recurrent_layers_must_roll_back_draft_tokens(device, pattern):
    config = configured(method="ngram")
    config.model_config.is_hybrid, config.device_config.device_type = True, device
    with pytest.raises(ConfigError, match=pattern) if pattern else contextlib.nullcontext():
        check_speculative_config(config, 2)


@pytest.mark.parametrize(("ranks", "replaced"), [(1, False), (2, True)])
def test_all_ranks_draft_the_same_number_of_tokens(ranks: int, replaced: bool) -> None:
    """vLLM enforces this with data parallelism, but it validates the config as a single rank."""
    config = configured(num_speculative_tokens_per_batch_size=[(1, 8, 3)])
    with structlog.testing.capture_logs() as logs:
        check_speculative_config(config, ranks)
    assert (config.speculative_config.num_speculative_tokens_per_batch_size is None) == replaced
    assert [line["event"] for line in logs] == ["flag_replaced"] * replaced


def test_draft_enable_eplb_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(VLLM), "missing_options", {})
    with structlog.testing.capture_logs() as logs:
        check_speculative_config(configured(draft_enable_eplb=False), 2)
    assert [line["event"] for line in logs] == ["flag_without_effect"]
