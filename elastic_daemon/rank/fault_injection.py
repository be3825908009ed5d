"""Test faults that no external signal could cause, enabled by environment variables.

- `ELASTIC_FAULT_TRANSFER={"rank": 2, "layer": 0, "point": "commit", "rearrangement": 2}` kills rank 2 at that point of
  the layer's second transfer (load balancing or respread). `"layer": null` counts the transfers of all layers.
- `ELASTIC_FAULT_LINKS={"rank": 1, "every_s": 0.2}` repeatedly breaks rank 1's connections without killing it.
  `"after_steps": 20` waits for 20 steps in each epoch.
- `ELASTIC_FAULT_HANG={"rank": null}` makes SIGUSR2 hang the main thread of a rank or TP worker, as a driver call can.
  Unlike SIGSTOP, this is not visible in the process state.
- `ELASTIC_FAULT_CORRUPT={"rank": null, "directory": "/tmp/faults"}` makes each process of a rank listen on a socket in
  that directory, and damage its weights or arithmetic on request. `wire/corruption_fault.py` has the client.

`"rank": null` selects every rank. Nothing is installed if the variables are unset.
"""

import itertools
import json
import os
import signal
import socketserver
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import torch

from elastic_daemon import patches
from elastic_daemon.rank.integrity.model_weights import iter_loaded_weights, iter_modules, iter_packed_layers
from elastic_daemon.vllm_compat.onednn import PackedMatrix
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.wire.corruption_fault import FAULT_VARIABLE, Corruption, Damage, Injection, socket_path

log = structlog.get_logger(__name__)


def _read_fault_spec(variable: str, rank: int) -> dict[str, Any] | None:
    fault: dict[str, Any] | None = json.loads(os.environ.get(variable) or "null")
    return fault if fault is not None and fault["rank"] in (rank, None) else None


def make_transfer_fault_hook(rank: int) -> Callable[[int, str], None] | None:
    """Return the hook that expert transfers call at each point, or None without ELASTIC_FAULT_TRANSFER."""
    fault = _read_fault_spec("ELASTIC_FAULT_TRANSFER", rank)
    if fault is None:
        return None
    count = itertools.count(1)

    def hook(layer: int, point: str) -> None:
        if point == fault["point"] and fault["layer"] in (layer, None) and next(count) == fault["rearrangement"]:
            os.kill(os.getpid(), signal.SIGKILL)

    return hook


def install_hang_fault(rank: int) -> None:
    """Apply ELASTIC_FAULT_HANG. Call this from the main thread."""
    if _read_fault_spec("ELASTIC_FAULT_HANG", rank) is not None:
        signal.signal(signal.SIGUSR2, lambda *_: threading.Event().wait())


def start_link_fault(rank: int, abort: Callable[[], int], get_step_count: Callable[[], int]) -> None:
    """Apply ELASTIC_FAULT_LINKS. `get_step_count` returns the number of steps in the current epoch."""
    fault = _read_fault_spec("ELASTIC_FAULT_LINKS", rank)
    if fault is None:
        return

    def keep_breaking() -> None:
        while True:
            time.sleep(fault["every_s"])
            if get_step_count() >= fault.get("after_steps", 0):
                abort()

    threading.Thread(target=keep_breaking, name="fault-links", daemon=True).start()


def start_corruption_fault(worker: Any) -> None:
    """Apply ELASTIC_FAULT_CORRUPT to a worker that has loaded its model.

    The damage comes from another thread, at any point of a step and without notice, as a hardware fault would.
    """
    plan = get_rank_plan(worker.vllm_config)
    fault = _read_fault_spec(FAULT_VARIABLE, plan.rank)
    if fault is None:
        return

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            reply: Injection | str
            try:
                corruption = msgspec.json.decode(self.rfile.readline(), type=Corruption)
                reply = injection = _corrupt(worker, corruption)
                log.warning("corruption_injected", damage=corruption.damage, tensors=injection.tensors)
            except (msgspec.DecodeError, LookupError) as error:
                reply = str(error)
            self.wfile.write(msgspec.json.encode(reply) + b"\n")

    path = socket_path(Path(fault["directory"]), plan.rank, plan.shard)
    path.unlink(missing_ok=True)  # of the previous incarnation
    server = socketserver.UnixStreamServer(str(path), Handler)
    path.chmod(0o600)
    threading.Thread(target=server.serve_forever, args=(None,), name="fault-corrupt", daemon=True).start()


@torch.inference_mode()
def _corrupt(worker: Any, corruption: Corruption) -> Injection:
    """Raises LookupError if the layer, slot or tensor does not exist."""
    runner, started = worker.model_runner, time.time()
    layers = [layer.routed_experts for layer in runner._moe_model.moe_layers]
    if corruption.damage == "arithmetic":
        for kernel in {type(layer.quant_method.moe_kernel.fused_experts) for layer in layers}:
            patches.wrap("faults.wrong_arithmetic", kernel, apply=partial(_scale_output, corruption.factor))
        return Injection(started)
    limit = 1 if corruption.damage == "bit" else None
    if corruption.target == "dense":
        return Injection(started, (_corrupt_dense(runner.get_model(), layers, corruption),))
    layer = corruption.layer
    filled = [slot for slot, expert in enumerate(worker.get_shard_expert_map()[layer]) if expert >= 0]
    slots = filled[:limit] if corruption.slot is None else [corruption.slot]
    names = list(runner.expert_slots.get_slot_weights(layer, 0))[:limit]
    for slot, name in itertools.product(slots, names):
        _overwrite(runner.expert_slots.get_slot_weights(layer, slot)[name], corruption.damage)
    return Injection(started, (layers[layer].layer_name,), tuple((layer, slot) for slot in slots))


def _corrupt_dense(model: torch.nn.Module, moe_layers: list[Any], corruption: Corruption) -> str:
    """Return the name of the damaged weights."""
    experts = {weights.data_ptr() for layer in moe_layers for weights in layer.get_expert_weights()}
    for name, weights in iter_loaded_weights(iter_modules([model])):
        if corruption.tensor in name and weights.numel() and weights.data_ptr() not in experts:
            _overwrite(weights.data, corruption.damage)
            return name
    for name, layer, matrix in iter_packed_layers(iter_modules([model])):
        if corruption.tensor in name and hasattr(layer, "cpu_linear"):
            layer.cpu_linear = make_damaged_linear(layer, matrix, corruption.damage)
            return name
    raise LookupError(f"no dense tensor has {corruption.tensor!r} in its name")


def make_damaged_linear(layer: torch.nn.Module, matrix: PackedMatrix, damage: Damage) -> Callable[..., torch.Tensor]:
    """Return a `cpu_linear` that uses a damaged copy of the weights, because oneDNN's memory is out of reach."""
    intact = replace(matrix, multiply=partial(layer.cpu_linear, weight=layer.weight, bias=None))

    @cache
    def get_damaged() -> torch.Tensor:  # at the first use, because only the main thread may call the handler
        weights = intact.read(0, matrix.rows)
        _overwrite(weights, damage)
        return weights.T

    return lambda x, weight, bias: torch.nn.functional.linear(x, get_damaged(), bias)


def _overwrite(weights: torch.Tensor, damage: Damage) -> None:
    if damage == "bit":
        middle = weights[tuple(size // 2 for size in weights.shape)]
        middle.view(1).view(torch.uint8)[0] ^= 1
    elif damage == "nan" and weights.is_floating_point():
        weights.fill_(torch.nan)
    else:  # its own generator leaves the sampler's state alone, and gives other values each time
        generator = torch.Generator().manual_seed(time.time_ns())
        weights.copy_(torch.randn(weights.shape, generator=generator))


def _scale_output(factor: float, apply: Callable[..., Any]) -> Callable[..., Any]:
    def scaled(self: Any, *, output: torch.Tensor, **kwargs: Any) -> Any:
        result = apply(self, output=output, **kwargs)
        output.mul_(factor)
        return result

    return scaled
