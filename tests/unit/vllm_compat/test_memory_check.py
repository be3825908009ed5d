"""A warning is logged before loading if the weights or the MoE workspace will not fit."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from elastic_daemon.vllm_compat.config.memory_check import GIB, warn_if_memory_short
from tests.contract.models.published_models import MODELS


def usable_bytes(usable: float | None) -> float:
    if usable is None:
        raise OSError("GPU is lost")
    return usable


def warned(directory: Path, usable: float | None, **options: Any) -> list[dict[str, Any]]:
    config: Any = SimpleNamespace(
        parallel_config=SimpleNamespace(tensor_parallel_size=options.pop("shards", 1)),
        model_config=SimpleNamespace(
            model=str(directory),
            revision=None,
            hf_overrides=options.pop("overrides", {}),
            hf_config_path=options.pop("other", None),
        ),
        scheduler_config=SimpleNamespace(max_num_batched_tokens=options.pop("tokens", 2048)),
        cache_config=SimpleNamespace(kv_cache_memory_bytes=options.pop("cache", None)),
    )
    with capture_logs() as logs:
        warn_if_memory_short(config, survive_losses=1, get_usable_bytes=partial(usable_bytes, usable), **options)
    return [dict(entry) for entry in logs if entry["log_level"] == "warning"]


@pytest.mark.parametrize(
    ("model", "options", "hint"),
    [
        ("nvidia/Kimi-K2.5-NVFP4", {"ranks": 4, "slots": 128, "usable": 165}, "--survive-losses 0 needs 152 GiB"),
        ("deepseek-ai/DeepSeek-V3", {"ranks": 8, "slots": 37, "usable": 73}, "`elastic-daemon plan`"),
        ("deepseek-ai/DeepSeek-V4-Pro", {"ranks": 1, "shards": 8, "slots": 384, "usable": 73}, "`elastic-daemon plan`"),
    ],
)
def test_weights_that_do_not_fit_get_a_hint(model: str, options: dict[str, Any], hint: str, tmp_path: Path) -> None:
    options["usable"] *= GIB
    (entry,) = warned(MODELS[model].write(tmp_path), **options)
    assert entry["event"] == "weights_too_large"
    assert hint in entry["hint"]


@pytest.mark.parametrize(
    ("model", "overrides", "warns"),
    [
        ("deepseek-ai/DeepSeek-V3", {"num_hidden_layers": 8}, False),
        ("deepseek-ai/DeepSeek-V3", {"rope_scaling": {"factor": 4}}, True),
        ("nvidia/Kimi-K2.5-NVFP4", {"text_config": {"num_hidden_layers": 8}}, False),
        ("nvidia/Kimi-K2.5-NVFP4", {"text_config": {"num_hidden_layers": 60}}, True),
        ("nvidia/Kimi-K2.5-NVFP4", {"num_hidden_layers": 8}, True),
    ],
)
def test_hf_overrides_change_the_estimate(tmp_path, model, overrides, warns):
    assert bool(warned(MODELS[model].write(tmp_path), 73 * GIB, ranks=4, slots=128, overrides=overrides)) == warns


def test_no_warning_with_another_hf_config_path(tmp_path):
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), GIB, ranks=8, slots=37, other="org/other")


def test_no_warning_if_everything_fits(tmp_path: Path) -> None:
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), ranks=8, slots=37, usable=129 * GIB)


@pytest.mark.parametrize(
    ("ranks", "slots", "usable", "options", "hint"),
    [
        (16, 18, 73, {}, "--max-num-batched-tokens 1024 needs 3.7 GiB"),
        (72, 4, 129, {}, "--max-num-batched-tokens 2048 needs 33.5 GiB"),
        (16, 18, 129, {}, None),
        (16, 18, 100, {}, "--max-num-batched-tokens 4096 needs 14.9 GiB"),
        (16, 18, 100, {"cache": 29 * GIB}, None),
        (16, 18, 62, {"tokens": 256}, None),
    ],
)
def test_large_workspace_suggests_a_smaller_batch(tmp_path, ranks, slots, usable, options, hint):
    directory = MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path)
    entries = warned(directory, usable * GIB, ranks=ranks, slots=slots, **{"tokens": 8192, **options})
    assert [(entry["event"], entry["hint"]) for entry in entries] == [("steps_too_large", hint)] * bool(hint)


def test_a_model_of_unknown_size_is_served(tmp_path: Path) -> None:
    assert not warned(tmp_path, ranks=8, slots=37, usable=GIB)
    (tmp_path / "config.json").write_text('{"num_experts": 4, "num_hidden_layers": [1], "text_config": 3}')
    assert not warned(tmp_path, ranks=8, slots=37, usable=GIB)


def test_unresponsive_gpu_does_not_block_startup(tmp_path: Path) -> None:
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), ranks=8, slots=37, usable=None)
