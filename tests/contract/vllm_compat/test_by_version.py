"""What is done otherwise with later versions of vLLM, as far as it shows without them. Symbols: test_vllm_source.py."""

from __future__ import annotations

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
from elastic_daemon.vllm_compat.by_version import DEFAULT_GPU_MEMORY_UTILIZATION, VLLM, Vllm032, Vllm035, Vllm036
from elastic_daemon.vllm_compat.config import tensor_parallel as sharded
from elastic_daemon.vllm_compat.rank_plan import AdditionalConfig, RankPlan
from tests.contract.frontend.fake_engines import request

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

LATER: Vllm035 = object.__new__(Vllm035)
"""Without the modules that only that version has."""


@pytest.mark.parametrize("later", [Vllm035, Vllm036])
def test_all_do_the_same_things(later) -> None:
    methods = {name for name, _ in inspect.getmembers(later) if not name.startswith("_")}
    assert methods == {name for name, _ in inspect.getmembers(Vllm032) if not name.startswith("_")}
    for name in methods:
        ours, theirs = getattr(later, name), getattr(Vllm032, name)
        if callable(ours):
            assert len(inspect.signature(ours).parameters) == len(inspect.signature(theirs).parameters), name


@pytest.mark.parametrize(("given", "taken"), [(None, DEFAULT_GPU_MEMORY_UTILIZATION), (0.5, 0.5)])
def test_the_kv_cache_leaves_room_for_groups_to_come(given: float | None, taken: float) -> None:
    """By default vLLM 0.35 would size it after the warm-up, and take what is free by then."""
    args = Namespace(enable_extensible_kv_cache=None, gpu_memory_utilization=given)
    LATER.set_memory_defaults(args)
    assert (args.enable_extensible_kv_cache, args.gpu_memory_utilization) == (False, taken)


def test_the_share_of_memory_is_vllms_own_default() -> None:
    default = vllm_config.CacheConfig().gpu_memory_utilization
    assert DEFAULT_GPU_MEMORY_UTILIZATION == (default or vllm_config.CacheConfig.DEFAULT_GPU_MEMORY_UTILIZATION)


def test_an_engine_gets_the_prompt_as_an_array_and_the_ledger_keeps_it() -> None:
    kept = request("r")
    sent = LATER.to_wire_request(kept)
    assert isinstance(sent.prompt_token_ids, np.ndarray)
    assert (sent.prompt_token_ids.dtype, sent.prompt_token_ids.tolist()) == (np.int32, [1, 2, 3])
    assert (sent.request_id, kept.prompt_token_ids) == ("r", [1, 2, 3])
    kept.prompt_token_ids = None
    assert LATER.to_wire_request(kept) is kept


def test_ranks_agree_on_a_step_through_the_group_of_the_epoch() -> None:
    group = EpochGroup("dp", 0, 1, torch.device("cpu"))
    group.bind(WarmupProcessGroup(3, 1), WarmupProcessGroup(3, 1))
    told = torch.tensor([[1, 2], [3, 4]], dtype=torch.int32)
    assert group.cpu_all_reduce_(told) is told
    assert told.tolist() == [[3, 6], [9, 12]]


def test_the_plan_of_a_rank_changes_no_compiled_code() -> None:
    plans = [RankPlan(rank, (0, 1), 4, f"/{rank}", on_progress=lambda: None) for rank in (0, 1)]
    assert len({json.dumps(AdditionalConfig(plan, {}).compile_factors()) for plan in plans}) == 1


def test_parking_has_what_vllm_asks_a_sentinel_for() -> None:
    source = inspect.getsource(core) + inspect.getsource(inspect.getmodule(fault_tolerant_wrapper) or core)
    asked = set(re.findall(r"self\.ft_sentinel\.(\w+)", source))
    assert {"on_fault", "resumed"} <= asked
    refused = {"handle_command"}  # orders of vLLM's own fault tolerance, which the start refuses
    refused |= {"pause_requested"}  # asked after such an order
    assert asked - refused <= set(dir(ElasticFaultSentinel(SimpleNamespace())))  # type: ignore[arg-type]


def test_architectures_that_were_compared_are_known_by_vllms_names():
    """Under another name one would be refused with tensor parallelism."""
    known = {sharded.ARCH_ALIASES.get(name, name) for name in ModelRegistry.get_supported_archs()}
    proven = (
        sharded.TESTED_ARCHS
        | sharded.TESTED_MULTIMODAL_ARCHS
        | sharded.TESTED_GPU_ARCHS
        | sharded.TESTED_SINGLE_RANK_GPU_ARCHS
    )
    assert proven - known == set()


def test_what_is_installed_is_one_of_them() -> None:
    found: Any = type(VLLM)
    assert found in (Vllm032, Vllm035, Vllm036)
