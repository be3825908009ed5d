"""The adapters of both vLLM versions."""

import dataclasses
import inspect
import json
import re
from argparse import Namespace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from vllm import ModelRegistry
from vllm import config as vllm_config
from vllm.v1.engine import core
from vllm.v1.fault_tolerance import fault_tolerant_wrapper

from elastic_daemon.rank.distributed.epoch_groups import EpochGroup, WarmupProcessGroup
from elastic_daemon.rank.engine.core import ElasticFaultSentinel
from elastic_daemon.vllm_compat.by_version import DEFAULT_GPU_MEMORY_UTILIZATION, VLLM, Vllm032, Vllm036
from elastic_daemon.vllm_compat.config import tensor_parallel
from elastic_daemon.vllm_compat.rank_plan import AdditionalConfig, RankPlan
from tests.contract.frontend.fake_engines import request

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

NEWER: Vllm036 = object.__new__(Vllm036)
"""Created without `__init__`, which imports modules of that version."""


def test_both_adapters_have_the_same_interface() -> None:
    methods = {name for name, _ in inspect.getmembers(Vllm036) if not name.startswith("_")}
    assert methods == {name for name, _ in inspect.getmembers(Vllm032) if not name.startswith("_")}
    for name in methods:
        ours, theirs = getattr(Vllm036, name), getattr(Vllm032, name)
        if callable(ours):
            assert len(inspect.signature(ours).parameters) == len(inspect.signature(theirs).parameters), name


@pytest.mark.parametrize(("given", "expected"), [(None, DEFAULT_GPU_MEMORY_UTILIZATION), (0.5, 0.5)])
def test_kv_cache_is_sized_before_the_warmup(given: float | None, expected: float) -> None:
    """By default vLLM 0.36 takes all memory that is free after the warm-up, leaving none for later groups."""
    args = Namespace(enable_extensible_kv_cache=None, gpu_memory_utilization=given)
    NEWER.set_memory_defaults(args)
    assert (args.enable_extensible_kv_cache, args.gpu_memory_utilization) == (False, expected)


def test_default_memory_utilization_matches_vllm() -> None:
    default = vllm_config.CacheConfig().gpu_memory_utilization
    assert DEFAULT_GPU_MEMORY_UTILIZATION == (default or vllm_config.CacheConfig.DEFAULT_GPU_MEMORY_UTILIZATION)


def test_wire_request_has_an_array_and_the_original_is_unchanged() -> None:
    original = request("r")
    sent = NEWER.to_wire_request(original)
    assert isinstance(sent.prompt_token_ids, np.ndarray)
    assert (sent.prompt_token_ids.dtype, sent.prompt_token_ids.tolist()) == (np.int32, [1, 2, 3])
    assert (sent.request_id, original.prompt_token_ids) == ("r", [1, 2, 3])
    original.prompt_token_ids = None
    assert NEWER.to_wire_request(original) is original


def test_dp_sync_uses_the_epoch_group() -> None:
    group = EpochGroup("dp", 0, 1, torch.device("cpu"))
    group.bind(WarmupProcessGroup(3, 1), WarmupProcessGroup(3, 1))
    values = torch.tensor([[1, 2], [3, 4]], dtype=torch.int32)
    assert group.cpu_all_reduce_(values) is values
    assert values.tolist() == [[3, 6], [9, 12]]


def test_rank_plan_does_not_change_the_compile_cache_key() -> None:
    plans = [RankPlan(rank, (0, 1), 4, f"/{rank}", on_progress=lambda: None) for rank in (0, 1)]
    assert len({json.dumps(AdditionalConfig(plan, {}).compile_factors()) for plan in plans}) == 1


def test_sentinel_has_every_member_that_vllm_uses() -> None:
    source = inspect.getsource(core) + inspect.getsource(inspect.getmodule(fault_tolerant_wrapper) or core)
    used = set(re.findall(r"self\.ft_sentinel\.(\w+)", source))
    assert {"on_fault", "resumed"} <= used
    refused = {"handle_command"}  # Commands of vLLM's own fault tolerance, which is refused at startup.
    refused |= {"pause_requested"}  # Only used after such a command.
    assert used - refused <= set(dir(ElasticFaultSentinel(SimpleNamespace())))  # type: ignore[arg-type]


def test_tested_architectures_use_vllms_names():
    """Under any other name, an architecture would be refused with tensor parallelism."""
    known = {tensor_parallel.ARCH_ALIASES.get(name, name) for name in ModelRegistry.get_supported_archs()}
    tested = (
        tensor_parallel.TESTED_ARCHS
        | tensor_parallel.TESTED_MULTIMODAL_ARCHS
        | tensor_parallel.TESTED_GPU_ARCHS
        | tensor_parallel.TESTED_SINGLE_RANK_GPU_ARCHS
    )
    assert tested - known == set()


def test_installed_version_has_an_adapter() -> None:
    adapter: Any = type(VLLM)
    assert adapter in (Vllm032, Vllm036)


def test_missing_options_are_those_that_the_installed_vllm_lacks() -> None:
    """An option that is wrongly listed would never be checked."""
    sections = (
        vllm_config.EngramConfig,
        vllm_config.EPLBConfig,
        vllm_config.KernelConfig,
        vllm_config.SpeculativeConfig,
    )
    present = {field.name for section in sections for field in dataclasses.fields(section)}
    assert VLLM.missing_options.keys() == Vllm032.missing_options.keys() - present
