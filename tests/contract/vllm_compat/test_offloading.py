"""Blocks in host memory while steps are cut, and which connectors may move blocks."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog
import torch
from vllm.config import KVTransferConfig
from vllm.distributed import nixl_utils
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import CanonicalKVCacheRef, CanonicalKVCaches, CanonicalKVCacheTensor
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.gpu.model_runner import GPUModelRunner

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.kv_transfer import connectors, offloading
from elastic_daemon.vllm_compat.kv_transfer.offloading_cpu import HostCopyWorker
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.engine.moving_blocks import World
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, sliding
from tests.contract.rank.installed import has, needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK, BLOCKS, KEPT = 16, 17, 30
"""Tokens of a block; blocks of the cache, and of host memory."""


class OffloadingWorld(World):
    block = BLOCK

    def __init__(
        self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int, window: int | None
    ) -> None:
        """`window`: how far back a second kind of layer looks."""
        super().__init__(seed, [256, *([] if window is None else [window])])
        config = self.config(kind, kv_offloading_size=KEPT * 4096 / (1 << 30))
        connectors.install_kv_connector(config, "cpu")
        layers = attention(BLOCK)
        groups = [layers] if window is None else [layers, sliding(BLOCK, window)]
        blocks = config.cache_config.num_gpu_blocks = BLOCKS * len(groups)
        kept = cache(blocks, *groups)
        self.scheduler = kind(config, kept, StructuredOutputManager(config), BLOCK)
        self.worker = offloading.ElasticOffloadingConnector(config, KVConnectorRole.WORKER, kept)
        self.cache = torch.zeros((blocks, page_bytes(layers)), dtype=torch.int8)
        tensor = CanonicalKVCacheTensor(self.cache, page_bytes(layers))
        refs = [[CanonicalKVCacheRef(0, page_bytes(layers))] for _ in groups]
        assert self.worker.connector_worker is not None
        moves, caches = self.worker.connector_worker, CanonicalKVCaches([tensor], refs)
        moves.worker, moves._kv_caches = HostCopyWorker(caches, KEPT), caches
        monkeypatch.setattr(offloading, "get_kv_transfer_group", lambda: self.worker)


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("window", [None, 40])
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
@pytest.mark.ci
def test_what_a_request_reads_is_right_whatever_was_cut(
    kind: type[ElasticScheduler], in_flight: int, seed: int, window: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = OffloadingWorld(kind, monkeypatch, seed, window)
    world.live(in_flight)
    assert world.loaded > 5


@pytest.mark.skipif(has(V0_36), reason="this vLLM waits in time itself")
def test_a_block_is_in_host_memory_before_it_is_cleared_for_another_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM clears new blocks where a model has caches of several types, as for sparse attention."""
    monkeypatch.setattr(KVCacheConfig, "has_mixed_precision_kv_cache", True)
    world = OffloadingWorld(ElasticScheduler, monkeypatch, 0, None)
    monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", world.worker)
    runner, compute, cleared = ElasticRunnerV2.__new__(ElasticRunnerV2), world.compute, []

    def clear(_: GPUModelRunner, step: SchedulerOutput) -> None:
        cleared.extend(blocks := step.new_block_ids_to_zero or [])
        world.cache[blocks] = 0

    def clear_and_compute(step: SchedulerOutput, *parts: Any, **options: Any) -> Any:
        runner.update_requests(step)
        return compute(step, *parts, **options)

    monkeypatch.setattr(GPUModelRunner, "update_requests", clear)
    monkeypatch.setattr(world, "compute", clear_and_compute)
    fills_the_cache = [5] * 250
    for name, prompt in {"first": fills_the_cache, "other": [6] * 70, "again": fills_the_cache}.items():
        world.ask_for(name, prompt, 1)
        while world.scheduler.has_unfinished_requests():
            world.plan()
            world.complete()
    assert len(cleared) > BLOCKS and world.loaded == 1


def transfer(connector: str, role: str = "kv_both", **extra: Any) -> KVTransferConfig:
    return KVTransferConfig(kv_connector=connector, kv_role=role, kv_connector_extra_config=extra)


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        (transfer("OffloadingConnector", cpu_bytes_to_use=1 << 20), None),
        (transfer("SimpleCPUOffloadConnector"), None),
        (transfer("SimpleCPUOffloadConnector", kv_offload_backend="disk", disk_path="/tmp"), "left unfinished"),
        (transfer("OffloadingConnector", "kv_consumer"), "another server has the other half"),
        (transfer("OffloadingConnector", spec_name="TieringOffloadingSpec"), "outlive it half written"),
        (transfer("NixlConnector"), None),
        (transfer("NixlConnector", "kv_consumer"), None),
        (transfer("NixlConnector", "kv_producer"), None),
        (transfer("NixlConnector", bidirectional_kv_xfer=True), "both servers read each other's blocks"),
        (transfer("NixlPushConnector"), "other servers would write to blocks of a rank"),
        (transfer("MoRIIOConnector", "kv_consumer"), "another server has the other half"),
        (transfer("ExampleConnector"), "which blocks a fault has left unfinished"),
        (
            transfer("MultiConnector", connectors=[{"kv_connector": "ExampleConnector", "kv_role": "kv_both"}]),
            "MultiConnector: ExampleConnector: it does not tell which blocks a fault has left unfinished",
        ),
        (transfer("Nonsense"), "Unsupported connector"),
    ],
    ids=lambda value: value.kv_connector if isinstance(value, KVTransferConfig) else None,
)
def test_connectors_are_taken_for_what_they_can_do(
    asked: KVTransferConfig, why: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)  # as if it were installed
    found = connectors.unsupported_connector_reason(connectors.replace_simple_connector(asked))
    assert (found is None) if why is None else (found is not None and why in found)


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        (["--kv-offloading-size", "1", "--kv-offloading-backend", "lmcache"], "in another process"),
        (["--kv-transfer-config.kv_connector=ExampleConnector", "--kv-transfer-config.kv_role=kv_both"], "unfinished"),
    ],
)
def test_what_is_not_tried_with_it(flags: list[str], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        connectors.adjust_kv_transfer_args(parse_vllm_flags(flags), "cpu")


READS = ["--kv-transfer-config", '{"kv_connector": "NixlConnector", "kv_role": "kv_consumer"}']


def test_gpus_prefill_for_others_only_as_an_experiment(monkeypatch):
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)
    monkeypatch.setattr(VLLM, "scaled_down_models_tested", True)

    def settled(role, device, **options):
        args = parse_vllm_flags([word.replace("kv_consumer", role) for word in READS])
        connectors.adjust_kv_transfer_args(args, device, **options)
        return args.kv_transfer_config.kv_role

    assert settled("kv_both", "cuda") == "kv_consumer"
    assert settled("kv_both", "cpu") == settled("kv_both", "cuda", experimental=True) == "kv_both"
    with pytest.raises(ConfigError, match="not proven to prefill on GPUs"):
        settled("kv_producer", "cuda")


@pytest.mark.parametrize(
    ("flags", "device", "why"),
    [
        ([], "cpu", None),
        (
            [],
            "cuda",
            None if VLLM.scaled_down_models_tested else "not proven on GPUs with another vLLM than .*: --experimental",
        ),
        (["--enable-lora"], "cpu", "not proven with --enable-lora: --experimental"),
        (["--speculative-config", '{"method": "ngram"}'], "cpu", "not proven with --speculative-config"),
        (["--tensor-parallel-size", "2"], "cpu", "meet each process of a rank"),
        (["--kv-offloading-size", "1"], "cpu", "vLLM would forget the connector"),
    ],
)
def test_where_blocks_of_other_servers_may_be_read(
    flags: list[str], device: str, why: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)
    args = parse_vllm_flags([*READS, *flags])
    with pytest.raises(ConfigError, match=why) if why is not None else contextlib.nullcontext():
        connectors.adjust_kv_transfer_args(args, device)
    if "--experimental" in (why or ""):
        connectors.adjust_kv_transfer_args(args, device, experimental=True)
    monkeypatch.setattr(nixl_utils, "NixlWrapper", None)
    if why is None:
        with pytest.raises(ConfigError, match="pip install nixl"):
            connectors.adjust_kv_transfer_args(args, device)


@needs(V0_36)
def test_blocks_with_checksums_are_refused():
    summed = KVTransferConfig(kv_connector="OffloadingConnector", kv_role="kv_both", enable_kv_checksum=True)
    assert connectors.unsupported_connector_reason(summed).startswith("enable_kv_checksum: ")


@pytest.mark.parametrize("option", offloading.IGNORED_OPTIONS)
def test_options_that_only_save_time_are_left_out(option):
    given = transfer("OffloadingConnector", **{option: 1})
    with structlog.testing.capture_logs() as logs:
        offloading.install_offloading_connector(given, "cpu")
    assert option not in given.kv_connector_extra_config
    assert [line["flag"] for line in logs] == [f"--kv-transfer-config {option}"]


def test_host_memory_that_is_not_there_is_not_promised() -> None:
    room = shutil.disk_usage(offloading.SHM_DIR).free
    offloading._check_shm_capacity(room // 2)
    with pytest.raises(ConfigError, match="mount it larger"):
        offloading._check_shm_capacity(room * 2 + 1)


@pytest.mark.parametrize(
    ("device", "ranks", "runtime_dir", "said"),
    [
        ("cuda", 2, offloading.SHM_DIR, 1),
        ("cuda", 2, "/proc", 0),
        ("cuda", 1, offloading.SHM_DIR, 0),
        ("cpu", 2, offloading.SHM_DIR, 0),
    ],
)
def test_copies_that_may_take_the_room_of_a_lost_rank_are_named(device, ranks, runtime_dir, said):
    given = transfer("OffloadingConnector")
    offloading.install_offloading_connector(given, device)
    config = SimpleNamespace(kv_transfer_config=given, parallel_config=SimpleNamespace(elastic_ep_max_dp_size=ranks))
    with structlog.testing.capture_logs() as logs:
        offloading.warn_if_shm_shared(config, runtime_dir)
    assert [line["event"] for line in logs] == ["rank_may_not_return"] * said


def test_a_connector_that_writes_files_offers_what_is_half_written(tmp_path: Path) -> None:
    """Why vLLM's ExampleConnector is refused. Its names for files also say nothing of model or type."""
    from vllm.distributed.kv_transfer.kv_connector.v1.example_connector import ExampleConnector

    files: Any = SimpleNamespace(_storage_path=str(tmp_path), _block_size=BLOCK, _num_hash_lookahead_tokens=0)
    for name in ("_generate_foldername_debug", "_generate_filename_debug"):
        setattr(files, name, getattr(ExampleConnector, name).__get__(files))
    prompt = list(range(40))
    assert not ExampleConnector._found_match_for_prompt(files, prompt, [])
    files._generate_filename_debug("layer", torch.tensor(prompt)[: 2 * BLOCK], [])  # before it is written
    assert ExampleConnector._found_match_for_prompt(files, prompt, [])
