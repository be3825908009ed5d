"""A warning before weights are loaded that do not fit, or leave no room for the steps."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from elastic_daemon.vllm_compat.config.memory_check import GIB, warn_if_memory_short
from tests.contract.models.published_models import MODELS


def answer(room: float | None) -> float:
    if room is None:
        raise OSError("GPU is lost")
    return room


def warned(directory: Path, room: float | None, **how: Any) -> list[dict[str, Any]]:
    config: Any = SimpleNamespace(
        parallel_config=SimpleNamespace(tensor_parallel_size=how.pop("shards", 1)),
        model_config=SimpleNamespace(
            model=str(directory),
            revision=None,
            hf_overrides=how.pop("overrides", {}),
            hf_config_path=how.pop("other", None),
        ),
        scheduler_config=SimpleNamespace(max_num_batched_tokens=how.pop("tokens", 2048)),
        cache_config=SimpleNamespace(kv_cache_memory_bytes=how.pop("cache", None)),
    )
    with capture_logs() as logs:
        warn_if_memory_short(config, survive_losses=1, get_usable_bytes=partial(answer, room), **how)
    return [dict(entry) for entry in logs if entry["log_level"] == "warning"]


@pytest.mark.parametrize(
    ("model", "how", "hint"),
    [
        ("nvidia/Kimi-K2.5-NVFP4", {"ranks": 4, "slots": 128, "room": 165}, "--survive-losses 0 takes 151 GiB"),
        ("deepseek-ai/DeepSeek-V3", {"ranks": 8, "slots": 37, "room": 73}, "it takes more GPUs"),
        ("deepseek-ai/DeepSeek-V4-Pro", {"ranks": 1, "shards": 8, "slots": 384, "room": 73}, "it takes more GPUs"),
    ],
)
def test_what_does_not_fit_is_said_with_what_does(model: str, how: dict[str, Any], hint: str, tmp_path: Path) -> None:
    how["room"] *= GIB
    (entry,) = warned(MODELS[model].write(tmp_path), **how)
    assert entry["event"] == "weights_too_large"
    assert entry["hint"].startswith(hint)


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
def test_the_model_is_as_overrides_make_it(tmp_path, model, overrides, warns):
    assert bool(warned(MODELS[model].write(tmp_path), 73 * GIB, ranks=4, slots=128, overrides=overrides)) == warns


def test_a_configuration_that_vllm_does_not_read_says_nothing(tmp_path):
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), GIB, ranks=8, slots=37, other="org/other")


def test_what_fits_is_no_matter(tmp_path: Path) -> None:
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), ranks=8, slots=37, room=129 * GIB)


@pytest.mark.parametrize(
    ("ranks", "slots", "room", "how", "hint"),
    [
        (16, 18, 73, {}, "--max-num-batched-tokens 1024 takes 3.7 GiB"),
        (72, 4, 129, {}, "--max-num-batched-tokens 2048 takes 33.5 GiB"),
        (16, 18, 129, {}, None),
        (16, 18, 100, {}, "--max-num-batched-tokens 4096 takes 14.9 GiB"),
        (16, 18, 100, {"cache": 29 * GIB}, None),
        (16, 18, 62, {"tokens": 256}, None),
    ],
)
def test_steps_of_many_ranks_that_leave_the_cache_little_are_said_with_smaller_ones(
    tmp_path, ranks, slots, room, how, hint
):
    directory = MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path)
    found = warned(directory, room * GIB, ranks=ranks, slots=slots, **{"tokens": 8192, **how})
    assert [(entry["event"], entry["hint"]) for entry in found] == [("steps_too_large", hint)] * bool(hint)


def test_a_model_of_unknown_size_is_served(tmp_path: Path) -> None:
    assert not warned(tmp_path, ranks=8, slots=37, room=GIB)
    (tmp_path / "config.json").write_text('{"num_experts": 4, "num_hidden_layers": [1], "text_config": 3}')
    assert not warned(tmp_path, ranks=8, slots=37, room=GIB)


def test_a_gpu_that_does_not_say_what_it_has_keeps_no_model_from_being_served(tmp_path: Path) -> None:
    assert not warned(MODELS["deepseek-ai/DeepSeek-V3"].write(tmp_path), ranks=8, slots=37, room=None)
