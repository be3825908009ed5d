"""CUDA graphs that hold collectives: they end with the group whose collectives these are.

A whole decode step is captured when all ranks of an epoch are about to run one of its size, and no larger graph will do
(`step_schedule.py`). Steps with prompts are graphs in pieces, from one attention layer to the next. Either these are
captured in each epoch, too (`all_graphs_per_epoch`), or they end at expert layers as well, hold no collective, and are
captured while a rank starts.

NCCL wants a collective to be in a graph on all ranks or on none. So ranks decide alike: by what they agree on before
each step anyway, by a schedule that counts these steps, and by a word of each after a capture.
Where a rank has several processes, each of them gives its word.
"""

from __future__ import annotations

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
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.cuda_graphs import piecewise_graphs_have_collectives

log = structlog.get_logger(__name__)


@contextlib.contextmanager
def _gc_disabled() -> Iterator[None]:
    """Python does not look for garbage meanwhile."""
    looks = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if looks:
            gc.enable()


class _LazyCudaGraphManager(CudaGraphManager):
    """Captures steps on demand. Comes after vLLM's class for models, which says what a step of a size is."""

    def __init__(self, vllm_config: VllmConfig, *arguments: Any, **options: Any) -> None:
        super().__init__(vllm_config, *arguments, **options)
        self._create_forward_fn: Any = None
        self._stream = torch.cuda.Stream(self.device)
        pieces = self.cudagraph_mode.has_piecewise_cudagraphs()
        self.all_graphs_per_epoch = not pieces or piecewise_graphs_have_collectives(vllm_config)
        """Whether no graph outlives its group: steps run without until they are captured."""
        self._pool_anchor: torch.cuda.CUDAGraph | None = None
        self._collectives: dict[BatchExecutionDescriptor, Any] = {}
        self._padding_candidates: dict[BatchExecutionDescriptor, list[BatchExecutionDescriptor]] = {}
        self._discarded_entries: list[Any] = []
        """Pieces of captures that some rank has failed in."""
        self._destroyer = GraphDestroyer(self.device)
        self._next_desc: BatchExecutionDescriptor | None = None
        self.can_capture = False
        """Whether this process can run such graphs, by its trial."""
        self.drop_step_state: Callable[[], None] = lambda: None
        """Has the model forget a step that has not come to its end."""
        self.release_epoch_graphs()

    def release_epoch_graphs(self) -> None:
        """The group is over. NCCL frees its memory once no graph holds its collectives."""
        self._destroyer.destroy_async(*self._detach_graphs())

    def _detach_graphs(self) -> tuple[list[torch.cuda.CUDAGraph], list[Any]]:
        """Returns the whole steps, and vLLM's entries of pieces. They end with these lists."""
        steps = list(self.graphs.values())
        self.graphs.clear()
        over, self._discarded_entries = self._discarded_entries, []
        if self.all_graphs_per_epoch:
            for wrapper in list(CUDAGraphWrapper._all_instances):
                over += wrapper.concrete_cudagraph_entries.values()
                wrapper.concrete_cudagraph_entries = {}
            if (whole := self.breakable_cg_runner) is not None:
                over += whole.entries.values()
                whole.entries = {}
        self._collectives.clear()
        self._schedule = CaptureSchedule()
        self._all_can_capture: bool | None = None
        return steps, over

    def capture(self, create_forward_fn: Any, *arguments: Any, **options: Any) -> None:
        """Called while the rank starts, alone: steps of all sizes warm up, and the largest are captured as a trial."""
        if self._max_full_descs_to_capture is not None:  # vLLM measures what graphs will take
            super().capture(create_forward_fn, *arguments, **options)
            return
        own = dict(self._capture_descs)
        whole = self._capture_descs.pop(CUDAGraphMode.FULL, [])
        if self.all_graphs_per_epoch:
            self._capture_descs.clear()
        super().capture(create_forward_fn, *arguments, **options)
        self._capture_descs.update(own)
        if not whole:
            return
        self._create_forward_fn = create_forward_fn
        ending = whole
        if self.all_graphs_per_epoch:
            self._anchor_pool()
            ending = [step for steps in own.values() for step in steps]
        # The first one to run gets memory for its output that all others share. Pieces may be larger than steps.
        first = sorted(ending, key=lambda step: -step.num_tokens)
        # A later graph takes the memory of an earlier one only if it fits there, and the pool never shrinks.
        if first[0].num_tokens > whole[0].num_tokens and self._try_capture(first[0], *first):
            first = []
        self.can_capture = self._try_capture(whole[0], *first) or self._try_capture(
            whole[0], *first
        )  # with an empty cache now
        self._detach_graphs()  # here and now: vLLM captures more, which a graph that ends in another thread might spoil

    def can_run_graphs(self) -> bool:
        """Whether this rank can run such graphs in the next step.

        Its processes agree on a step with their like in other ranks, and not with each other. So before the first step
        of an epoch, one that can run none speaks for all.
        """
        several = get_tp_group().world_size > 1 and self.needs_capture()
        if self._all_can_capture is None and several and self._get_capturable_group() is not None:
            self._all_can_capture = _all_ranks_agree(self.can_capture)
        return self.can_capture and self._all_can_capture is not False

    def resolve_batch(self, desc: BatchExecutionDescriptor, num_reqs: int) -> BatchExecutionDescriptor:
        """What to run where all ranks have agreed on `wanted`, with the graph for it; `requests` are this rank's own.
        All ranks come to the same."""
        whole = desc.cg_mode == CUDAGraphMode.FULL
        ends = whole or (self.all_graphs_per_epoch and desc.cg_mode == CUDAGraphMode.PIECEWISE)
        able = ends and self.can_run_graphs() and self._get_capturable_group() is not None
        if able and desc not in self._collectives:
            desc = self._schedule.choose_padded_size(self._get_padding_candidates(desc), self._collectives)
        way = self._schedule.next_action(desc, able, desc in self._collectives)
        self._next_desc = None
        if not ends:
            return desc
        if way is GraphAction.REPLAY or (way is GraphAction.CAPTURE and self._capture_on_all_ranks(desc)):
            self._next_desc = desc
            return desc
        if self.all_graphs_per_epoch:
            return replace(desc, cg_mode=CUDAGraphMode.NONE, num_reqs=num_reqs)
        return self.dispatch(desc.num_reqs or desc.num_tokens, desc.num_tokens, None, desc.num_active_loras)

    def _get_padding_candidates(self, desc: BatchExecutionDescriptor) -> list[BatchExecutionDescriptor]:
        """That step, and then what ranks would agree on if one of them had more of the same, smallest first."""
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
        """Around the graphs of the step that was settled last, if they hold collectives."""
        settled, self._next_desc = self._next_desc, None
        if settled is None:
            return contextlib.nullcontext()
        group = self._get_capturable_group()
        assert group is not None, "settled in an epoch"
        return group.replaying(self._collectives[settled])

    @staticmethod
    def _get_capturable_group() -> CapturableGroup | None:
        """That of the epoch, or all three where ranks have several processes. None while there is none, and with
        several hosts, where nobody has tried to leave a graph."""
        everywhere = get_ep_group()
        if not isinstance(everywhere.device_group, CapturableGroup) or everywhere.hierarchical is not None:
            return None
        if (within := get_tp_group()).world_size == 1:
            return everywhere.device_group
        return CompositeCapturableGroup(get_dp_group().device_group, everywhere.device_group, within.device_group)

    def _capture_on_all_ranks(self, desc: BatchExecutionDescriptor) -> bool:
        """Where one fails, all are as before: none may have a graph of this step that another one lacks."""
        books = [wrapper.concrete_cudagraph_entries for wrapper in CUDAGraphWrapper._all_instances]
        if self.breakable_cg_runner is not None:
            books.append(self.breakable_cg_runner.entries)
        lengths = [len(book) for book in books]
        if _all_ranks_agree(self._try_capture(desc)):
            return True
        self._collectives.pop(desc, None)
        self.graphs.pop(desc, None)
        for book, length in zip(books, lengths, strict=True):
            self._discarded_entries += [book.popitem()[1] for _ in range(len(book) - length)]
        log.warning("step_without_graph", tokens=desc.num_tokens, steps=self._schedule.record_failure(desc))
        return False

    def _try_capture(self, desc: BatchExecutionDescriptor, *before: BatchExecutionDescriptor) -> bool:
        """Whether there is a graph for such a step now. Runs steps as `before` first. Raises PeerLost."""
        started, group = time.monotonic(), self._get_capturable_group()
        try:
            # Kernels keep memory for each stream, as Marlin its locks. A capture that made it would not clear it.
            for step in before:
                with self._on_capture_stream():
                    VLLM.prepare_capture(self._create_forward_fn, step, warmup=True)(CUDAGraphMode.NONE)
            noting = group.capturing() if group is not None else contextlib.nullcontext()
            with self._destroyer.paused(), noting as collectives:
                if desc.cg_mode == CUDAGraphMode.FULL:
                    self.graphs[desc] = self._capture_full(
                        VLLM.prepare_capture(self._create_forward_fn, desc, warmup=False)
                    )
                else:
                    self._capture_piecewise(VLLM.prepare_capture(self._create_forward_fn, desc, warmup=False))
            self._collectives[desc] = collectives
        except RuntimeError as error:
            # The end of a capture that was cut has an error of its own, if that left work on another stream.
            if find_peer_lost(error) is not None:
                raise
            log.warning("step_not_captured", tokens=desc.num_tokens, error=summarize_error(error.__context__ or error))
            self.drop_step_state()
            torch.cuda.empty_cache()  # torch does not while it captures, however short of memory it is
            return False
        seconds = round(time.monotonic() - started, 3)
        if group is not None:
            log.info("step_captured", tokens=desc.num_tokens, graphs=desc.cg_mode.name, seconds=seconds)
        elif before:
            log.info("steps_warmed_up", sizes=len(before), seconds=seconds)
        return True

    @contextlib.contextmanager
    def _on_capture_stream(self) -> Iterator[None]:
        """On a stream of its own, as a capture wants it."""
        current = torch.cuda.current_stream(self.device)
        get_offloader().sync_prev_onload()
        self._stream.wait_stream(current)
        try:
            with torch.cuda.stream(self._stream):
                yield
        finally:  # what has run between the pieces of a capture that failed reads what the next step writes
            current.wait_stream(self._stream)

    def _capture_full(self, forward: Callable[[CUDAGraphMode], None]) -> torch.cuda.CUDAGraph:
        graph = torch.cuda.CUDAGraph()
        with self._on_capture_stream(), _gc_disabled():
            graph.capture_begin(pool=self.pool, capture_error_mode=CAPTURE_ERROR_MODE)
            try:
                forward(VLLM.full_graph_capture_mode)
                get_offloader().join_after_forward()
            finally:
                graph.capture_end()
        return graph

    def _capture_piecewise(self, forward: Callable[[CUDAGraphMode], None]) -> None:
        """vLLM's wrappers capture the pieces when they first see a step of this size."""
        # Attention between the pieces really runs, on plans whose copies to the device wait behind the last step.
        torch.cuda.current_stream(self.device).synchronize()
        torch.cuda.current_blas_handle()
        with self._on_capture_stream(), _gc_disabled(), piecewise_capture():
            forward(CUDAGraphMode.PIECEWISE)

    def _anchor_pool(self) -> None:
        """The memory that graphs share is gone for good with the last one: have one that stays."""
        self._pool_anchor = torch.cuda.CUDAGraph()
        with self._on_capture_stream():
            self._pool_anchor.capture_begin(pool=self.pool, capture_error_mode=CAPTURE_ERROR_MODE)
            torch.zeros(1, device=self.device)
            self._pool_anchor.capture_end()


def _all_ranks_agree(vote: bool) -> bool:
    """Whether it is true of all processes of all ranks. Raises PeerLost."""
    members = get_ep_group().cpu_group
    if members.size() == 1:
        return vote
    true = torch.tensor([int(vote)], dtype=torch.int32)
    members.allreduce([true]).wait()
    return int(true) == members.size()


class ElasticCudaGraphManager(ModelCudaGraphManager, _LazyCudaGraphManager):
    """The CUDA graphs of a rank that has peers."""


_original_dispatch_cg = model_runner.dispatch_cg_and_sync_dp


def _dispatch_cg_and_resolve(
    graphs: CudaGraphManager | None, requests: int, tokens: int, uniform: int | None, *arguments: Any, **options: Any
) -> tuple[BatchExecutionDescriptor, Any]:
    """vLLM's agreement of all ranks on the next step, for graphs that end with their group."""
    if not isinstance(graphs, ElasticCudaGraphManager):
        return _original_dispatch_cg(graphs, requests, tokens, uniform, *arguments, **options)
    if not graphs.can_run_graphs():  # and so none runs them: no step is a whole graph unless all ranks decode alike
        uniform = None
        options["need_eager"] = options.get("need_eager", False) or graphs.all_graphs_per_epoch
    wanted, agreed = _original_dispatch_cg(graphs, requests, tokens, uniform, *arguments, **options)
    settled = graphs.resolve_batch(wanted, requests)
    if agreed is not None and settled.num_tokens != wanted.num_tokens:  # padded, or pieces in place of a whole step
        agreed.num_tokens_across_dp.fill_(settled.num_tokens)
    if agreed is not None and agreed.uniform_token_count is not None and settled.cg_mode != CUDAGraphMode.FULL:
        # An idle rank makes up another batch for such a step, and a model that drafts holds its batch against this.
        agreed = replace(agreed, uniform_token_count=None)
    return settled, agreed


def install_cudagraph_manager() -> None:
    """Have vLLM's model runner make and use these graphs in this process."""
    patches.apply(
        "cuda_graphs.manager",
        model_runner,
        ModelCudaGraphManager=ElasticCudaGraphManager,
        dispatch_cg_and_sync_dp=_dispatch_cg_and_resolve,
    )
