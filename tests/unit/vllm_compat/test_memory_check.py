"""A warning is logged before loading if the weights or the MoE workspace will not fit."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from elastic_daemon.vllm_compat.config.memory_check import GIB, check_memory
from tests.contract.models.published_models import MODELS
from tests.support.plans import plan_json


def usable_bytes(usable: float | None) -> tuple[float, float]:
    if usable is None:
        raise OSError("GPU is lost")
    return usable / 0.92, usable


def warned(directory: Path, usable: float | None, **options: Any) -> list[dict[str, Any]]:
    config: Any = SimpleNamespace(
        parallel_config=SimpleNamespace(tensor_parallel_size=options.pop("shards", 1)),
        model_config=SimpleNamespace(
            model=str(directory),
            revision=None,
            max_model_len=options.pop("context", 4096),
            hf_overrides=options.pop("overrides", {}),
            hf_config_path=options.pop("other", None),
        ),
        scheduler_config=SimpleNamespace(max_num_batched_tokens=options.pop("tokens", 2048)),
        cache_config=SimpleNamespace(kv_cache_memory_bytes=options.pop("cache", None), cache_dtype="auto"),
    )
    with capture_logs() as logs:
        check_memory(config, survive_losses=1, get_memory=partial(usable_bytes, usable), **options)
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
    ("ranks", "slots", "usable", "options", "warns"),
    [
        (72, 4, 50, {}, True),
        (72, 4, 50, {"cache": 29 * GIB}, False),
        (72, 4, 50, {"tokens": 256}, False),
        (16, 18, 129, {}, False),
    ],
)
def test_large_workspace_suggests_a_smaller_batch(tmp_path, ranks, slots, usable, options, warns):
    directory = MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path)
    entries = warned(directory, usable * GIB, ranks=ranks, slots=slots, **{"tokens": 8192, **options})
    assert [entry["event"] for entry in entries] == ["steps_too_large"] * warns


def test_default_step_that_leaves_no_context_becomes_that_of_plan(tmp_path):
    directory = MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path)
    command = plan_json(directory, "-dp 8 --gpu-memory 133 --survive-losses 1 --max-model-len 163840")["serve_command"]

    def check(gpu_gib=133, **options):
        return warned(directory, 0.92 * gpu_gib * GIB, ranks=8, slots=37, tokens=8192, context=163840, **options)

    (replaced,) = check(min_step_tokens=1)
    assert replaced["event"] == "flag_replaced" and f"--max-num-batched-tokens {replaced['instead']}" in command
    assert [entry["instead"] for entry in check(min_step_tokens=6000)] == [6000]
    assert [entry["event"] for entry in check()] == ["steps_too_large"], "the user's step size stays"
    assert [entry["event"] for entry in check(125)] == ["weights_too_large"]
    assert not check(141, min_step_tokens=1)


def test_a_model_of_unknown_size_is_served(tmp_path: Path) -> None:
    assert not warned(tmp_path, ranks=8, slots=37, usable=GIB)
    (tmp_path / "config.json").write_text('{"num_experts": 4, "num_hidden_layers": [1], "text_config": 3}')
    assert not warned(tmp_path, ranks=8, slots=37, usable=GIB)


def test_unresponsive_gpu_does_not_block_startup(tmp_path: Path) -> None:
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), ranks=8, slots=37, usable=None)
