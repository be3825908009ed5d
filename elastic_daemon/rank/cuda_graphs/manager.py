"""CUDA graphs that contain collectives, and are therefore captured again in each epoch.

A full decode graph is captured when all ranks are about to run a step of its size and no larger graph will do (see
`schedule.py`). Prefill steps use piecewise graphs between attention layers. These are either captured per epoch too
(`all_graphs_per_epoch`), or also split at MoE layers, so that they contain no collective and are captured at startup.
An epoch whose ranks span nodes captures nothing, because aborting a graph is untested there.

NCCL requires that a collective is in a graph on all ranks or on none. Ranks therefore decide alike, from the batch
that they agree on before each step, a schedule that counts steps, and a vote of all shards after each capture.

Piecewise graphs cannot stand in for a full graph until its capture, because vLLM splits a compiled model in only one
way (`splitting_ops`).
"""

import contextlib
import gc
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import structlog
import torch
from vllm.compilation.cuda_graph import CUDAGraphWrapper
from vllm.config import CUDAGraphMode, VllmConfig
from vllm.distributed.parallel_state import get_dp_group, get_ep_group, get_tp_group
from vllm.model_executor.offloader.base import get_offloader
from vllm.v1.worker.gpu import model_runner
from vllm.v1.worker.gpu.cudagraph_utils import BatchExecutionDescriptor, CudaGraphManager, ModelCudaGraphManager

from elastic_daemon import patches
from elastic_daemon.rank.cuda_graphs.capture import CAPTURE_ERROR_MODE, GraphDestroyer, piecewise_capture
from elastic_daemon.rank.cuda_graphs.schedule import CaptureSchedule, GraphAction
from elastic_daemon.rank.distributed.capturable import CapturableGroup, CompositeCapturableGroup
from elastic_daemon.rank.distributed.host_group import find_peer_lost
from elastic_daemon.rank.errors import summarize_error
from elastic_daemon.vllm_compat.config.cuda_graphs import piecewise_graphs_have_collectives

log = structlog.get_logger(__name__)


@contextlib.contextmanager
def _gc_disabled() -> Iterator[None]:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class _LazyCudaGraphManager(CudaGraphManager):
    """Captures graphs on demand. It follows `ModelCudaGraphManager` in the MRO, which supplies the forward function."""

    def __init__(self, vllm_config: VllmConfig, *args: Any, **kwargs: Any) -> None:
        super().__init__(vllm_config, *args, **kwargs)
        self._create_forward_fn: Any = None
        self._stream = torch.cuda.Stream(self.device)
        piecewise = self.cudagraph_mode.has_piecewise_cudagraphs()
        self.all_graphs_per_epoch = not piecewise or piecewise_graphs_have_collectives(vllm_config)
        self._pool_anchor: torch.cuda.CUDAGraph | None = None
        self._collectives: dict[BatchExecutionDescriptor, Any] = {}
        self._padding_candidates: dict[BatchExecutionDescriptor, list[BatchExecutionDescriptor]] = {}
        self._discarded_entries: list[Any] = []  # piecewise entries of captures that failed on some rank
        self._destroyer = GraphDestroyer(self.device)
        self._next_desc: BatchExecutionDescriptor | None = None
        self.can_capture = False  # the result of the trial capture at startup
        self.drop_step_state: Callable[[], None] = lambda: None  # resets the model after an unfinished step
        self.release_epoch_graphs()

    def release_epoch_graphs(self) -> None:
        """Destroy the graphs of the ended group. NCCL frees its memory only when no graph holds its collectives."""
        self._destroyer.destroy_async(*self._detach_graphs())

    def _detach_graphs(self) -> tuple[list[torch.cuda.CUDAGraph], list[Any]]:
        """Remove the epoch's full graphs and piecewise entries, and return the last references to them."""
        graphs = list(self.graphs.values())
        self.graphs.clear()
        entries, self._discarded_entries = self._discarded_entries, []
        if self.all_graphs_per_epoch:
            for wrapper in list(CUDAGraphWrapper._all_instances):
                entries += wrapper.concrete_cudagraph_entries.values()
                wrapper.concrete_cudagraph_entries = {}
            if (runner := self.breakable_cg_runner) is not None:
                entries += runner.entries.values()
                runner.entries = {}
        self._collectives.clear()
        self._schedule = CaptureSchedule()
        self._all_can_capture: bool | None = None
        return graphs, entries

    def capture(self, create_forward_fn: Any, *args: Any, **kwargs: Any) -> None:
        """Warm up all sizes at startup, without peers, and capture the largest ones as a trial."""
        if self._max_full_descs_to_capture is not None:  # vLLM is profiling graph memory
            super().capture(create_forward_fn, *args, **kwargs)
            return
        all_descs = dict(self._capture_descs)
        full = self._capture_descs.pop(CUDAGraphMode.FULL, [])
        if self.all_graphs_per_epoch:
            self._capture_descs.clear()
        super().capture(create_forward_fn, *args, **kwargs)
        self._capture_descs.update(all_descs)
        if not full:
            return
        self._create_forward_fn = create_forward_fn
        per_epoch = full
        if self.all_graphs_per_epoch:
            self._anchor_pool()
            per_epoch = [desc for descs in all_descs.values() for desc in descs]
        # The first step allocates the output buffer that all others share. Piecewise sizes may exceed full ones.
        warmups = sorted(per_epoch, key=lambda desc: -desc.num_tokens)
        # A later graph reuses an earlier one's memory only if it fits there, and the pool never shrinks.
        if warmups[0].num_tokens > full[0].num_tokens and self._try_capture(warmups[0], *warmups):
            warmups = []
        # A failed attempt empties torch's cache, so a second one may succeed.
        self.can_capture = self._try_capture(full[0], *warmups) or self._try_capture(full[0], *warmups)
        self._detach_graphs()  # synchronously: destroying them in another thread could break vLLM's next captures

    def can_run_graphs(self) -> bool:
        """Return True if this rank can run per-epoch graphs in the next step.

        A shard agrees on each step only with the same shard of other ranks. With tensor parallelism, all processes
        therefore vote before the first step of an epoch.
        """
        if get_ep_group().hierarchical is not None:  # the group spans nodes, which all its processes know
            if self.can_capture and self._all_can_capture is None:
                log.info("graphs_off_across_nodes", piecewise_graphs=not self.all_graphs_per_epoch)
            self._all_can_capture = False
            return False
        has_tp = get_tp_group().world_size > 1 and self.needs_capture()
        if self._all_can_capture is None and has_tp and self._get_capturable_group() is not None:
            self._all_can_capture = _all_ranks_agree(self.can_capture)
        return self.can_capture and self._all_can_capture is not False

    def resolve_batch(self, desc: BatchExecutionDescriptor, num_reqs: int) -> BatchExecutionDescriptor:
        """Return the batch to run for the agreed `desc`, capturing its graph if that is due.

        All ranks get the same result. `num_reqs` is this rank's own number of requests.
        """
        is_full = desc.cg_mode == CUDAGraphMode.FULL
        per_epoch = is_full or (self.all_graphs_per_epoch and desc.cg_mode == CUDAGraphMode.PIECEWISE)
        capturable = per_epoch and self.can_run_graphs() and self._get_capturable_group() is not None
        if capturable and desc not in self._collectives:
            desc = self._schedule.choose_padded_size(self._get_padding_candidates(desc), self._collectives)
        action = self._schedule.next_action(desc, capturable, desc in self._collectives)
        self._next_desc = None
        if not per_epoch:
            return desc
        if action is GraphAction.REPLAY or (action is GraphAction.CAPTURE and self._capture_on_all_ranks(desc)):
            self._next_desc = desc
            return desc
        if self.all_graphs_per_epoch:
            return replace(desc, cg_mode=CUDAGraphMode.NONE, num_reqs=num_reqs)
        return self.dispatch(desc.num_reqs or desc.num_tokens, desc.num_tokens, None, desc.num_active_loras)

    def _get_padding_candidates(self, desc: BatchExecutionDescriptor) -> list[BatchExecutionDescriptor]:
        """Return `desc`, followed by the batches that differ from it only by being larger, in ascending order."""
        if desc not in self._padding_candidates:
            larger = [
                step
                for step in self._capture_descs.get(desc.cg_mode, ())
                if step.num_tokens > desc.num_tokens
                and (step.num_reqs or 0) >= (desc.num_reqs or 0)
                and replace(step, num_tokens=desc.num_tokens, num_reqs=desc.num_reqs) == desc
            ]
            self._padding_candidates[desc] = [desc, *sorted(larger, key=lambda step: step.num_tokens)]
        return self._padding_candidates[desc]

    def run_fullgraph(self, desc: BatchExecutionDescriptor) -> Any:
        with self._track_replay():
            return super().run_fullgraph(desc)

    def run_pw_graph(self, model: torch.nn.Module, model_inputs: dict[str, Any]) -> Any:
        with self._track_replay():
            return super().run_pw_graph(model, model_inputs)

    def _track_replay(self) -> contextlib.AbstractContextManager[None]:
        """Count the collectives in the graphs of the batch that `resolve_batch` returned last."""
        desc, self._next_desc = self._next_desc, None
        if desc is None:
            return contextlib.nullcontext()
        group = self._get_capturable_group()
        assert group is not None, "a batch was resolved, so there is a group"
        return group.replaying(self._collectives[desc])

    @staticmethod
    def _get_capturable_group() -> CapturableGroup | None:
        """Return the epoch's group, or with tensor parallelism a composite of its DP, EP and TP groups.

        Returns None between epochs.
        """
        ep_group = get_ep_group()
        if not isinstance(ep_group.device_group, CapturableGroup):
            return None
        if (tp_group := get_tp_group()).world_size == 1:
            return ep_group.device_group
        return CompositeCapturableGroup(get_dp_group().device_group, ep_group.device_group, tp_group.device_group)

    def _capture_on_all_ranks(self, desc: BatchExecutionDescriptor) -> bool:
        """Capture a batch, and roll back if any rank fails: none may keep a graph that another one lacks."""
        caches = [wrapper.concrete_cudagraph_entries for wrapper in CUDAGraphWrapper._all_instances]
        if self.breakable_cg_runner is not None:
            caches.append(self.breakable_cg_runner.entries)
        lengths = [len(cache) for cache in caches]
        if _all_ranks_agree(self._try_capture(desc)):
            return True
        self._collectives.pop(desc, None)
        self.graphs.pop(desc, None)
        for cache, length in zip(caches, lengths, strict=True):
            self._discarded_entries += [cache.popitem()[1] for _ in range(len(cache) - length)]
        log.warning("step_without_graph", tokens=desc.num_tokens, steps=self._schedule.record_failure(desc))
        return False

    def _try_capture(self, desc: BatchExecutionDescriptor, *warmups: BatchExecutionDescriptor) -> bool:
        """Run `warmups` eagerly, capture `desc`, and return True on success. Raises PeerLost."""
        started, group = time.monotonic(), self._get_capturable_group()
        try:
            # Kernels keep per-stream memory, such as Marlin's locks, which is not zeroed if a capture allocates it.
            for step in warmups:
                with self._on_capture_stream():
                    self._create_forward_fn(step)(CUDAGraphMode.NONE)
            counting = group.capturing() if group is not None else contextlib.nullcontext()
            with self._destroyer.paused(), counting as collectives:
                forward = self._create_forward_fn(desc)
                if desc.cg_mode == CUDAGraphMode.FULL:
                    self.graphs[desc] = self._capture_full(forward)
                else:
                    self._capture_piecewise(forward)
            self._collectives[desc] = collectives
        except RuntimeError as error:
            # Ending an interrupted capture raises its own error if work was left on another stream, so check the chain.
            if find_peer_lost(error) is not None:
                raise
            log.warning("step_not_captured", tokens=desc.num_tokens, error=summarize_error(error.__context__ or error))
            self.drop_step_state()
            torch.cuda.empty_cache()  # torch never does this during a capture, even when it is out of memory
            return False
        seconds = round(time.monotonic() - started, 3)
        if group is not None:
            log.info("step_captured", tokens=desc.num_tokens, graphs=desc.cg_mode.name, seconds=seconds)
        elif warmups:
            log.info("steps_warmed_up", sizes=len(warmups), seconds=seconds)
        return True

    @contextlib.contextmanager
    def _on_capture_stream(self) -> Iterator[None]:
        current = torch.cuda.current_stream(self.device)
        get_offloader().sync_prev_onload()
        self._stream.wait_stream(current)
        try:
            with torch.cuda.stream(self._stream):
                yield
        finally:  # eager work between the pieces of a failed capture reads memory that the next step writes
            current.wait_stream(self._stream)

    def _capture_full(self, forward: Callable[[CUDAGraphMode], None]) -> torch.cuda.CUDAGraph:
        graph = torch.cuda.CUDAGraph()
        with self._on_capture_stream(), _gc_disabled():
            graph.capture_begin(pool=self.pool, capture_error_mode=CAPTURE_ERROR_MODE)
            try:
                forward(CUDAGraphMode.FULL)
                get_offloader().join_after_forward()
            finally:
                graph.capture_end()
        return graph

    def _capture_piecewise(self, forward: Callable[[CUDAGraphMode], None]) -> None:
        """Run a step, whose pieces vLLM's wrappers capture because its size is new to them."""
        # Attention between the pieces really runs, with metadata whose copy is queued behind the previous step.
        torch.cuda.current_stream(self.device).synchronize()
        torch.cuda.current_blas_handle()
        with self._on_capture_stream(), _gc_disabled(), piecewise_capture():
            forward(CUDAGraphMode.PIECEWISE)

    def _anchor_pool(self) -> None:
        """Capture a tiny permanent graph, because the memory pool is freed for good with its last graph."""
        self._pool_anchor = torch.cuda.CUDAGraph()
        with self._on_capture_stream():
            self._pool_anchor.capture_begin(pool=self.pool, capture_error_mode=CAPTURE_ERROR_MODE)
            torch.zeros(1, device=self.device)
            self._pool_anchor.capture_end()


def _all_ranks_agree(vote: bool) -> bool:
    """Return True if all shards of all ranks vote True. Raises PeerLost."""
    group = get_ep_group().cpu_group
    if group.size() == 1:
        return vote
    votes = torch.tensor([int(vote)], dtype=torch.int32)
    group.allreduce([votes]).wait()
    return int(votes) == group.size()


class ElasticCudaGraphManager(ModelCudaGraphManager, _LazyCudaGraphManager):
    """The CUDA graph manager of a rank that has peers."""


_original_dispatch_cg = model_runner.dispatch_cg_and_sync_dp


def _dispatch_cg_and_resolve(
    manager: CudaGraphManager | None, num_reqs: int, num_tokens: int, uniform: int | None, *args: Any, **kwargs: Any
) -> tuple[BatchExecutionDescriptor, Any]:
    """Extend vLLM's data-parallel agreement on the next batch with per-epoch graphs."""
    if not isinstance(manager, ElasticCudaGraphManager):
        return _original_dispatch_cg(manager, num_reqs, num_tokens, uniform, *args, **kwargs)
    if not manager.can_run_graphs():  # stops the other ranks too: a full graph needs a uniform decode on all of them
        uniform = None
        kwargs["need_eager"] = kwargs.get("need_eager", False) or manager.all_graphs_per_epoch
    agreed, sync = _original_dispatch_cg(manager, num_reqs, num_tokens, uniform, *args, **kwargs)
    resolved = manager.resolve_batch(agreed, num_reqs)
    if sync is not None and resolved.num_tokens != agreed.num_tokens:  # padded, or piecewise instead of full
        sync.num_tokens_across_dp.fill_(resolved.num_tokens)
    if sync is not None and sync.uniform_token_count is not None and resolved.cg_mode != CUDAGraphMode.FULL:
        # An idle rank builds a different dummy batch for such a step, and a draft model checks its batch against this.
        sync = replace(sync, uniform_token_count=None)
    return resolved, sync


def install_cudagraph_manager() -> None:
    """Make vLLM's model runner V2 use `ElasticCudaGraphManager` in this process."""
    patches.apply(
        "cuda_graphs.manager",
        model_runner,
        ModelCudaGraphManager=ElasticCudaGraphManager,
        dispatch_cg_and_sync_dp=_dispatch_cg_and_resolve,
    )
