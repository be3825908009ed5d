"""Offloaded KV blocks stay correct across aborted steps, and unsafe connectors are refused."""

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

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from elastic_daemon.vllm_compat.kv_transfer import connectors, offloading
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs
from tests.contract.vllm_compat.offloading_world import BLOCK, OffloadingWorld

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("window", [None, 40])
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
def test_loaded_blocks_are_correct_across_aborts(
    kind: type[ElasticScheduler], in_flight: int, seed: int, window: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = OffloadingWorld(kind, monkeypatch, seed, window)
    world.live(in_flight)
    assert world.loaded > 5


def transfer(connector: str, role: str = "kv_both", **extra: Any) -> KVTransferConfig:
    return KVTransferConfig(kv_connector=connector, kv_role=role, kv_connector_extra_config=extra)


@pytest.mark.parametrize(
    ("requested", "pattern"),
    [
        (transfer("OffloadingConnector", cpu_bytes_to_use=1 << 20), None),
        (transfer("SimpleCPUOffloadConnector"), None),
        (transfer("SimpleCPUOffloadConnector", kv_offload_backend="disk", disk_path="/tmp"), "--kv-offloading-size"),
        (transfer("OffloadingConnector", "kv_consumer"), "kv_consumer: "),
        (transfer("OffloadingConnector", spec_name="TieringOffloadingSpec"), "with spec_name"),
        (transfer("NixlConnector"), None),
        (transfer("NixlConnector", "kv_consumer"), None),
        (transfer("NixlConnector", "kv_producer"), None),
        (transfer("NixlConnector", bidirectional_kv_xfer=True), "bidirectional_kv_xfer"),
        (transfer("NixlPushConnector"), "NixlPushConnector: "),
        (transfer("MoRIIOConnector", "kv_consumer"), "kv_consumer: "),
        (transfer("ExampleConnector"), "--kv-offloading-size"),
        (
            transfer("MultiConnector", connectors=[{"kv_connector": "ExampleConnector", "kv_role": "kv_both"}]),
            "MultiConnector: ExampleConnector: ",
        ),
        (transfer("Nonsense"), "Unsupported connector"),
    ],
    ids=lambda value: value.kv_connector if isinstance(value, KVTransferConfig) else None,
)
def test_connectors_are_accepted_by_capability(
    requested: KVTransferConfig, pattern: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)  # As if NIXL were installed.
    reason = connectors.unsupported_connector_reason(connectors.replace_simple_connector(requested))
    assert (reason is None) if pattern is None else (reason is not None and pattern in reason)


@pytest.mark.parametrize(
    ("flags", "pattern"),
    [
        (["--kv-offloading-size", "1", "--kv-offloading-backend", "lmcache"], "--kv-offloading-backend lmcache"),
        (
            ["--kv-transfer-config.kv_connector=ExampleConnector", "--kv-transfer-config.kv_role=kv_both"],
            "ExampleConnector",
        ),
    ],
)
def test_unsafe_offloading_flags_are_refused(flags: list[str], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        connectors.adjust_kv_transfer_args(parse_vllm_flags(flags), "cpu")


CONSUMER_FLAGS = ["--kv-transfer-config", '{"kv_connector": "NixlConnector", "kv_role": "kv_consumer"}']


def test_prefill_role_on_gpus_is_experimental(monkeypatch):
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)

    def adjusted_role(role, device, **options):
        args = parse_vllm_flags([word.replace("kv_consumer", role) for word in CONSUMER_FLAGS])
        connectors.adjust_kv_transfer_args(args, device, **options)
        return args.kv_transfer_config.kv_role

    assert adjusted_role("kv_both", "cuda") == "kv_consumer"
    assert adjusted_role("kv_both", "cpu") == adjusted_role("kv_both", "cuda", experimental=True) == "kv_both"
    with pytest.raises(ConfigError, match=r"prefill on GPUs.*--experimental"):
        adjusted_role("kv_producer", "cuda")


@pytest.mark.parametrize(
    ("flags", "device", "pattern"),
    [
        ([], "cpu", None),
        ([], "cuda", None),
        (["--enable-lora"], "cpu", "--enable-lora.*--experimental"),
        (["--speculative-config", '{"method": "ngram"}'], "cpu", "with --speculative-config"),
        (["--tensor-parallel-size", "2"], "cpu", "--tensor-parallel-size"),
        (["--kv-offloading-size", "1"], "cpu", "--kv-offloading-size with NixlConnector"),
    ],
)
def test_feature_combinations_with_remote_kv(
    flags: list[str], device: str, pattern: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nixl_utils, "NixlWrapper", object)
    args = parse_vllm_flags([*CONSUMER_FLAGS, *flags])
    with pytest.raises(ConfigError, match=pattern) if pattern is not None else contextlib.nullcontext():
        connectors.adjust_kv_transfer_args(args, device)
    if "--experimental" in (pattern or ""):
        connectors.adjust_kv_transfer_args(args, device, experimental=True)
    monkeypatch.setattr(nixl_utils, "NixlWrapper", None)
    if pattern is None:
        with pytest.raises(ConfigError, match="pip install nixl"):
            connectors.adjust_kv_transfer_args(args, device)


@needs(V0_36)
def test_blocks_with_checksums_are_refused():
    with_checksum = KVTransferConfig(kv_connector="OffloadingConnector", kv_role="kv_both", enable_kv_checksum=True)
    assert connectors.unsupported_connector_reason(with_checksum).startswith("enable_kv_checksum: ")


@pytest.mark.parametrize("option", offloading.IGNORED_OPTIONS)
def test_speed_only_options_are_ignored(option):
    given = transfer("OffloadingConnector", **{option: 1})
    with structlog.testing.capture_logs() as logs:
        offloading.install_offloading_connector(given, "cpu")
    assert option not in given.kv_connector_extra_config
    assert [line["flag"] for line in logs] == [f"--kv-transfer-config {option}"]


def test_offloading_size_must_fit_in_shared_memory() -> None:
    free = shutil.disk_usage(offloading.SHM_DIR).free
    offloading._check_shm_capacity(free // 2)
    with pytest.raises(ConfigError, match="--shm-size"):
        offloading._check_shm_capacity(free * 2 + 1)


@pytest.mark.parametrize(
    ("device", "ranks", "runtime_dir", "warnings"),
    [
        ("cuda", 2, offloading.SHM_DIR, 1),
        ("cuda", 2, "/proc", 0),
        ("cuda", 1, offloading.SHM_DIR, 0),
        ("cpu", 2, offloading.SHM_DIR, 0),
    ],
)
def test_warns_when_host_copies_share_the_offloading_file_system(device, ranks, runtime_dir, warnings):
    given = transfer("OffloadingConnector")
    offloading.install_offloading_connector(given, device)
    config = SimpleNamespace(kv_transfer_config=given, parallel_config=SimpleNamespace(elastic_ep_max_dp_size=ranks))
    with structlog.testing.capture_logs() as logs:
        offloading.warn_if_shm_shared(config, runtime_dir)
    assert [line["event"] for line in logs] == ["rank_may_not_return"] * warnings


def test_example_connector_serves_half_written_files(tmp_path: Path) -> None:
    """This is why it is refused. Its file names also identify neither the model nor the dtype."""
    from vllm.distributed.kv_transfer.kv_connector.v1.example_connector import ExampleConnector

    files: Any = SimpleNamespace(_storage_path=str(tmp_path), _block_size=BLOCK, _num_hash_lookahead_tokens=0)
    for name in ("_generate_foldername_debug", "_generate_filename_debug"):
        setattr(files, name, getattr(ExampleConnector, name).__get__(files))
    prompt = list(range(40))
    assert not ExampleConnector._found_match_for_prompt(files, prompt, [])
    files._generate_filename_debug("layer", torch.tensor(prompt)[: 2 * BLOCK], [])  # Not written yet.
    assert ExampleConnector._found_match_for_prompt(files, prompt, [])
