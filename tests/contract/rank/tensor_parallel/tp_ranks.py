"""Runs two tensor-parallel ranks, and stock vLLM in one process. Arguments: SCRATCH_DIR FAMILY:SHARDS...

Each shard has its own engine core. The shards of a rank get the same requests, so they schedule alike. After the first
outputs, rank 1 is killed in the middle of a step, and rank 0 continues alone.

It prints one JSON line for each argument (`asked`):

- `stock`: stock vLLM's outputs for the prompts of each rank.
- `together`: each shard's outputs for its rank's prompts.
- `survivors`: each surviving shard's outputs for all prompts (`alone`), whether its error was a lost peer
  (`peer_fault`), how long after the fence it was raised (`freed_s`), and, for the bundled model, how many functions
  torch compiled during steps (`compiled`).
- `lone`: for each shard of a rank that never has peers, its outputs (`said`), and whether it uses `sequence_parallel`.

Survivors and lone shards also report their `audit`, and fail if an integrity check raises an alarm.
"""

import contextlib
import json
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch._dynamo.utils import counters
from vllm import SamplingParams
from vllm.engine.arg_utils import EngineArgs
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from bench.gpu.formats.generate import CPU_MLA_BACKEND, DEVICE, patch_stock_for_cpu, tokens_with_logprobs
from bench.gpu.formats.integrity import IntegrityChecks
from elastic_daemon.controller.placement import Placement, initial
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank.distributed.host_group import find_peer_lost
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.build import avoid_cuda_init
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan, get_rank_plan
from elastic_daemon.wire.rank_messages import Rendezvous
from tests.contract.models.families import FAMILIES
from tests.contract.models.family_ranks import Fork, checkpoint, prepare
from tests.support import fork_server
from watchdog.system.linux import die_with_parent

BUNDLED = "tiny-moe"  # treated as a family

RANKS = 2
LENGTHS = ((40, 7, 13), (21, 5))  # of each rank's prompts; odd lengths cannot be sharded evenly
TOKENS = 12
STAGGER_TOKENS = (
    2  # each request ends this much earlier than the previous, so the last steps have a single token to shard
)
ENDLESS = 200
FLAGS = (
    "--max-model-len",
    "256",
    "--max-num-seqs",
    "8",
    "--kv-cache-memory-bytes",
    str(32 << 20),
)

TIMEOUT_S = 100 if DEVICE == "cpu" else 300

GPU_ARGS = {"gpu_memory_utilization": 0.01, "moe_backend": "triton", "max_num_batched_tokens": 128}
GPU_FLAGS = ("--enforce-eager", "--no-enable-flashinfer-autotune")

Outputs = list[list[list[float]]]
"""For each prompt, its output as [token, logprob] pairs."""


def dtype(model: str) -> str:
    if DEVICE != "cpu":
        return "bfloat16"
    name = Path(model).name
    return "float32" if name == BUNDLED else FAMILIES[name].dtype


def prompts(rank: int) -> list[list[int]]:
    return [[(7 * rank + 11 * i + 3 * j) % 50 + 3 for j in range(length)] for i, length in enumerate(LENGTHS[rank])]


def generate(
    core: EngineCore, asked: list[list[int]], tokens: int = TOKENS, adapters: Sequence[str | None] = (None,)
) -> Outputs:
    """Generate greedily, cycling through `adapters`."""
    output: dict[str, list[list[float]]] = {}
    for number, prompt in enumerate(asked):
        output[str(number)] = []
        sampling = SamplingParams(
            temperature=0, max_tokens=tokens - STAGGER_TOKENS * number, ignore_eos=True, logprobs=1
        )
        place = number % len(adapters)
        adapter = None
        if name := adapters[place]:
            digests = {one.name: one.digest for one in get_rank_plan(core.vllm_config).adapters}
            adapter = LoRARequest(name, place + 1, digests[name])
        request = EngineCoreRequest(str(number), prompt, None, sampling, None, 0.0, adapter, None, None)
        core.add_request(*core.preprocess_add_request(request))
    while core.scheduler.has_requests():
        for outputs in (core.step_fn()[0] or {}).values():
            for request_id, new in tokens_with_logprobs(outputs):
                output[request_id] += new
    return list(output.values())


@contextlib.contextmanager
def store_process() -> Iterator[Rendezvous]:
    """Run the rendezvous store in its own process.

    Its thread resolves addresses, and a process that is forked during a lookup could never resolve one.
    """
    parent, (reader, writer) = os.getpid(), os.pipe()
    if (pid := os.fork()) == 0:
        die_with_parent(parent)
        store = RendezvousStore()
        os.write(writer, pickle.dumps(store.address))
        os.close(writer)
        signal.pause()
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        place = pickle.loads(pipe.read())
    try:
        yield place
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def stock(model: str) -> list[Outputs]:
    kwargs: dict[str, Any] = {"max_model_len": 256, "max_num_seqs": 8, "kv_cache_memory_bytes": 32 << 20}
    if DEVICE == "cpu":
        patch_stock_for_cpu()
        kwargs["attention_backend"] = CPU_MLA_BACKEND
    else:
        kwargs |= {**GPU_ARGS, "async_scheduling": False, "enable_flashinfer_autotune": False}
    config = EngineArgs(model=model, dtype=dtype(model), enforce_eager=True, **kwargs).create_engine_config()
    core = EngineCore(config, UniProcExecutor, False)
    return [generate(core, prompts(rank)) for rank in range(RANKS)]


class Shard:
    """One shard of a rank."""

    def __init__(
        self,
        model: str,
        scratch: Path,
        store: Any,
        rank: int,
        shard: int,
        shards: int,
        more: Sequence[str] = (),
        ranks: int = RANKS,
    ) -> None:
        flags = ["--model", model, "--dtype", dtype(model), "--tensor-parallel-size", str(shards), *FLAGS, *more]
        if DEVICE != "cpu":
            flags += [*GPU_FLAGS, *(f"--{name}={value}" for name, value in GPU_ARGS.items())]
        else:
            flags += ["--attention-backend", CPU_MLA_BACKEND]
        deployment = build_deployment(flags, ranks, ranks - 1, DEVICE, ranks * shards, experimental=DEVICE != "cpu")
        members, adapters = tuple(range(ranks)), deployment.adapters
        plan = RankPlan(rank, members, deployment.slots, str(scratch), adapters=adapters, shard=shard, shards=shards)
        plan = replace(plan, integrity_checks=True)
        self.core: Any = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False)
        self.worker = get_driver_worker(self.core.model_executor)
        self._rank, self._store, self._fence = rank, store, FenceWord(scratch / "fence")
        self._deployment = deployment
        self.fenced = 0.0

    def start_checks(self) -> IntegrityChecks:
        """Finish the startup as an engine core does."""
        if DEVICE == "cpu":
            self.worker.verify_step()
        self.worker.prepare_expert_loads()
        return IntegrityChecks(self.worker)

    def await_others(self, processes: int) -> None:
        """Wait until `processes` are built. A group only waits 2 s for its members, and a busy machine is slower."""
        self._store.add("built", 1)
        while self._store.add("built", 0) < processes:
            time.sleep(0.01)

    def placement(self, ranks: tuple[int, ...]) -> Placement:
        layers = len(self.worker.model_runner._moe_model.moe_layers)
        return initial(self._deployment.experts, layers, ranks, self._deployment.slots)

    def join(self, epoch: int, ranks: tuple[int, ...], held: Placement | None = None) -> None:
        position = ranks.index(self._rank)
        connections = self.worker.connect(
            self._store, f"epoch/{epoch}", position, len(ranks), lambda: False, NullHeartbeatPage()
        )
        self.worker.join_group(connections, held or self.placement(ranks))
        threading.Thread(target=self._follow_fence, args=(epoch,), daemon=True).start()

    def _follow_fence(self, epoch: int) -> None:
        while self._fence.epoch <= epoch:
            time.sleep(0.001)
        self.fenced = time.monotonic()
        self.worker.groups.abort()

    def leave(self) -> None:
        """Leave the group and drop the requests, because the shards may have completed different steps."""
        self.worker.leave_group()
        self.core.abort_requests(list(self.core.scheduler.requests))
        self.core.scheduler.roll_back_steps()


def serve(model: str, scratch: Path, place: Any, rank: int, shard: int, shards: int) -> dict[str, Any]:
    torch._dynamo.config.disable = Path(model).name != BUNDLED  # it takes seconds
    process = Shard(model, scratch, connect_store(place), rank, shard, shards)
    checks = process.start_checks()
    process.await_others(RANKS * shards)
    compiled = counters["stats"]["unique_graphs"]
    process.join(1, tuple(range(RANKS)))
    result: dict[str, Any] = {"together": generate(process.core, prompts(rank))}
    process.worker.execute_dummy_batch()
    checks.assert_clean()
    result["compiled"] = counters["stats"]["unique_graphs"] - compiled
    result_file = scratch / f"output-{rank}-{shard}"
    result_file.with_suffix(".new").write_text(json.dumps(result["together"]))
    result_file.with_suffix(".new").rename(result_file)
    try:
        generate(process.core, prompts(rank), ENDLESS)
    except Exception as error:
        freed = time.monotonic()
        while not process.fenced:  # a direct peer notices the death before the fence
            time.sleep(0.001)
        result["freed_s"] = max(0.0, freed - process.fenced)
        result["peer_fault"] = find_peer_lost(error) is not None
    process.leave()
    process.join(2, (rank,))
    result["alone"] = [generate(process.core, prompts(other)) for other in range(RANKS)]
    checks.assert_clean()
    return result | {"audit": checks.first_audit}


def serve_alone(model: str, scratch: Path, place: Any, shard: int, shards: int) -> dict[str, Any]:
    torch._dynamo.config.disable = True
    process = Shard(model, scratch, connect_store(place), 0, shard, shards, ranks=1)
    checks = process.start_checks()
    process.await_others((RANKS + 1) * shards)
    process.join(3, (0,))
    layers = process.worker.model_runner._moe_model.moe_layers
    outputs = [generate(process.core, prompts(rank)) for rank in range(RANKS)]
    checks.assert_clean()
    return {
        "outputs": outputs,
        "audit": checks.first_audit,
        "sequence_parallel": any(layer.moe_config.sp_size > 1 for layer in layers),
    }


def run_family(family: str, shards: int, scratch: Path) -> dict[str, Any]:
    """Return the results of stock vLLM and of all shards, or their errors."""
    model = str(scratch / family)
    if family == BUNDLED:
        os.symlink(BUNDLED_MODEL, model)
    else:
        Fork(checkpoint, model, scratch / "checkpoint.log").answer()
    fence = FenceWord(scratch / "fence", writer=True)
    expected = Fork(stock, model, scratch / "stock.log").answer()
    with store_process() as place:
        return {"stock": expected, **_answers_of_ranks(model, shards, scratch, place, fence)}


def _answers_of_ranks(model: str, shards: int, scratch: Path, place: Rendezvous, fence: FenceWord) -> dict[str, Any]:
    forks = {
        (rank, shard): Fork(
            partial(serve, scratch=scratch, place=place, rank=rank, shard=shard, shards=shards),
            model,
            scratch / f"rank-{rank}-{shard}.log",
        )
        for rank in range(RANKS)
        for shard in range(shards)
    }
    files = [scratch / f"output-{rank}-{shard}" for rank, shard in forks]
    deadline = time.monotonic() + TIMEOUT_S
    while not all(path.exists() for path in files):
        if time.monotonic() > deadline or not all(fork.runs for fork in forks.values()):
            for fork in forks.values():
                os.kill(fork.pid, signal.SIGKILL)
            return {"failed": [fork.answer() for fork in forks.values()]}
        time.sleep(0.01)
    time.sleep(0.1)  # a few steps later
    for shard in range(shards):
        os.kill(forks[1, shard].pid, signal.SIGKILL)
    fence.fence(2)
    survivors = [forks[0, shard].answer() for shard in range(shards)]
    together = [json.loads(path.read_text()) for path in files]
    alone = partial(serve_alone, scratch=scratch, place=place, shards=shards)
    lone = [Fork(partial(alone, shard=shard), model, scratch / f"lone-{shard}.log") for shard in range(shards)]
    return {"together": together, "survivors": survivors, "lone": [fork.answer() for fork in lone]}


def print_results(answers: Callable[[str, int, Path], dict[str, Any]], directory: str, *families: str) -> None:
    """Print one line of results for each of `families`, given as FAMILY:SHARDS."""
    if DEVICE != "cpu":
        avoid_cuda_init()
    prepare()
    for family in families:
        name, shards = family.split(":")
        (scratch := Path(directory, f"{name}-{shards}-ranks")).mkdir()
        print(json.dumps({"asked": family, **answers(name, int(shards), scratch)}), flush=True)


def run_for_results(module: str, directory: str, *families: str) -> dict[str, Any]:
    """Run `module` in its own process, and return its results by family."""
    status, output = fork_server.run(module, directory, *families, timeout_s=800)
    assert status == 0, output[-3000:]
    result = [json.loads(line) for line in output.splitlines() if line.startswith('{"asked"')]
    return {answer["asked"]: answer for answer in result}


main = partial(print_results, run_family)

if __name__ == "__main__":
    main(*sys.argv[1:])
