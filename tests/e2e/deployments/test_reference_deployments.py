"""Deployments that people run start from their vLLM commands, on simulated GPUs of their size and without weights."""

import contextlib
import json
import os
import shlex
import shutil
import socket
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import safetensors.numpy

from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.models.published_models import DEEPSEEK_V3, IN_BLOCKS, QWEN3_CODER, PublishedModel
from tests.contract.rank.installed import needs
from tests.e2e.cluster import log_records
from tests.e2e.deployments import simulated_node
from tests.support import fork_server
from tests.support.certificates import make_hosts_key
from tests.support.plans import plan_for
from watchdog.simulator import build_libraries, create, driver_environment

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm, needs(V0_36)]

GIB, GPUS, TIMEOUT_S = 1 << 30, 8, 180
H100, H200 = 81559 << 20, 143771 << 20

QWEN3 = {**QWEN3_CODER, "num_experts": 128, "num_key_value_heads": 4, "max_position_embeddings": 40960}
QWEN3_235B = PublishedModel(
    235,
    QWEN3
    | {"hidden_size": 4096, "num_hidden_layers": 94, "num_attention_heads": 64, "quantization_config": IN_BLOCKS}
    | {"intermediate_size": 12288, "moe_intermediate_size": 1536},
)
QWEN3_30B = PublishedModel(
    30,
    {name: value for name, value in QWEN3.items() if name != "quantization_config"}
    | {"hidden_size": 2048, "num_hidden_layers": 48, "num_attention_heads": 32}
    | {"intermediate_size": 6144, "moe_intermediate_size": 768},
)
DEEPSEEK = PublishedModel(671, DEEPSEEK_V3)


@dataclass
class Site:
    """Nodes with eight GPUs each."""

    directory: Path
    stack: contextlib.ExitStack

    def __post_init__(self):
        self.model, self.reports, self.log = (self.directory / name for name in ("model", "reports", "log"))
        self.reports.mkdir()
        self.output = self.stack.enter_context(self.log.open("ab"))
        self.indices, self.processes = {}, []

    def prepare(self, model, gpu_bytes):
        self.gpu_bytes = gpu_bytes
        (model.write(self.model) / "model.safetensors").write_bytes(safetensors.numpy.save({}))
        for file in (*BUNDLED_MODEL.glob("*token*"), *BUNDLED_MODEL.glob("*.jinja")):
            shutil.copy(file, self.model)

    def serve(self, flags, name="head", prepare_gpus=lambda _: None, free_in_ray=range(GPUS)):
        """Run `vllm serve MODEL flags` on a new node."""
        (home := self.directory / name).mkdir()
        with create(home, GPUS) as simulator:
            for gpu in simulator.list():
                simulator.resize(gpu.index, self.gpu_bytes)
                self.indices[gpu.uuid] = gpu.index
            prepare_gpus(simulator)
        node = simulated_node.SimulatedNode(
            name=name, gpu_bytes=self.gpu_bytes, gpus=GPUS, free_in_ray=tuple(free_in_ray), reports=self.reports
        )
        env = os.environ | driver_environment(home) | {simulated_node.NODE_VARIABLE: node.model_dump_json()}
        env |= {"ELASTIC_DEVICE": "cuda", "ELASTIC_PORT": "0", "ELASTIC_LOG_FORMAT": "json", "HF_HUB_OFFLINE": "1"}
        env |= {"ELASTIC_RUNTIME_DIR": str(home / "run"), "ELASTIC_STATE_DIR": str(home / "state")}
        env |= {"XDG_STATE_HOME": str(home), "TRITON_CACHE_DIR": str(home)}
        env.pop("CUDA_VISIBLE_DEVICES", None)
        arguments = "serve", str(self.model), *shlex.split(flags)
        process = fork_server.start(simulated_node.__name__, *arguments, output=self.output.fileno(), env=env)
        self.processes.append(process)
        self.stack.callback(process.wait, TIMEOUT_S)
        self.stack.callback(process.kill)

    def wait_for_ranks(self, count):
        """Return each rank's node and GPU index, and what all of them are about to load."""
        deadline, paths = time.monotonic() + TIMEOUT_S, [self.reports / f"{rank}.json" for rank in range(count)]
        while not all(map(Path.exists, paths)):
            is_running = all(process.poll() is None for process in self.processes)
            assert is_running and time.monotonic() < deadline, self.log.read_text()[-6000:]
            time.sleep(0.1)
        reports = [json.loads(path.read_text()) for path in paths]
        placement = [(report.pop("node"), self.indices[report.pop("gpu")]) for report in reports]
        assert all(report == reports[0] for report in reports) and reports[0]["group_size"] == count
        return placement, reports[0]

    def logged(self, event):
        return log_records(self.log.read_text(), event)

    def assert_full_context_fits(self, rank, layout):
        """Return the KV cache on each GPU in GiB, as `plan` estimates it."""
        sizes = f"--gpu-memory {self.gpu_bytes / GIB} --max-num-batched-tokens {rank['step_tokens']}"
        plan = plan_for(self.model, f"-dp {rank['group_size']} {layout} {sizes} --max-model-len {rank['context']}")
        assert rank["context"] == json.loads((self.model / "config.json").read_text())["max_position_embeddings"]
        assert plan.chosen.option.slots_per_rank == rank["slots"] and plan.chosen.capacity.requests >= 1
        assert not self.logged("weights_too_large") and not self.logged("steps_too_large")
        return plan.chosen.capacity.kv_cache_bytes / GIB


@pytest.fixture
def site(socket_dir):
    build_libraries()
    with contextlib.ExitStack() as stack:
        yield Site(socket_dir, stack)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@pytest.mark.parametrize(
    ("model", "gpu_bytes", "slots", "kv_gib"),
    [(DEEPSEEK, H200, 37, 16), (QWEN3_235B, H100, 19, 27)],
    ids=["deepseek-v3", "qwen3-235b"],
)
def test_large_model_on_one_node(site, model, gpu_bytes, slots, kv_gib):
    site.prepare(model, gpu_bytes)
    site.serve("--tensor-parallel-size 1 --data-parallel-size 8 --enable-expert-parallel")
    placement, rank = site.wait_for_ranks(8)
    assert placement == [("head", gpu) for gpu in range(8)]
    assert (rank["slots"], rank["step_tokens"]) == (slots, 8192)
    assert site.assert_full_context_fits(rank, "--survive-losses 1") >= kv_gib


def test_default_step_shrinks_until_a_context_fits(site):
    site.prepare(DEEPSEEK, 133 * GIB)
    site.serve("--data-parallel-size 8 --enable-expert-parallel")
    _, rank = site.wait_for_ranks(8)
    assert rank["step_tokens"] in [entry["instead"] for entry in site.logged("flag_replaced")]
    site.assert_full_context_fits(rank, "--survive-losses 1")


def test_deepseek_on_four_nodes_has_room_to_lose_one(site):
    site.prepare(DEEPSEEK, H200)
    flags = (
        "--data-parallel-size 32 --data-parallel-size-local 8 --enable-expert-parallel --survive-hosts 1 "
        f"--data-parallel-address 127.0.0.1 --data-parallel-rpc-port {free_port()} "
        f"--hosts-key {make_hosts_key(site.directory / 'hosts.pem')}"
    )
    site.serve(flags)
    for first in (8, 16, 24):
        site.serve(f"{flags} --data-parallel-start-rank {first} --headless", f"node{first}")
    placement, rank = site.wait_for_ranks(32)
    assert sorted(placement) == sorted(
        (node, gpu) for node in ("head", "node8", "node16", "node24") for gpu in range(8)
    )
    assert (rank["slots"], rank["step_tokens"]) == (11, 8192)  # 24 ranks have 264 slots for 256 experts
    site.assert_full_context_fits(rank, "--local-ranks 8 --survive-hosts 1")


def start_other_jobs(simulator):
    simulator.occupy(0, os.getpid())
    simulator.allocate(2, 40 * GIB)  # in another container, whose processes NVML does not show


@pytest.mark.parametrize(
    ("backend", "other_jobs"),
    [
        ("", {"prepare_gpus": start_other_jobs}),
        ("--data-parallel-backend ray --enable-elastic-ep", {"free_in_ray": (1, 3, 4, 5, 6, 7)}),
    ],
    ids=["plain", "ray"],
)
def test_four_ranks_take_free_gpus_of_eight(site, backend, other_jobs):
    site.prepare(QWEN3_30B, H100)
    port = f"--data-parallel-rpc-port {free_port()}" if backend else ""
    site.serve(f"--data-parallel-size 4 --enable-expert-parallel --enable-eplb {backend} {port}", **other_jobs)
    placement, rank = site.wait_for_ranks(4)
    assert placement == [("head", gpu) for gpu in (1, 3, 4, 5)]
    assert (rank["slots"], rank["step_tokens"]) == (43, 8192)
    site.assert_full_context_fits(rank, "--survive-losses 1")
