"""Graphs that end with their group, without a GPU: its streams and graphs are stand-ins, vLLM's books are real."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from structlog.testing import capture_logs
from torch.distributed import HashStore
from vllm.compilation.cuda_graph import CUDAGraphWrapper
from vllm.config import CUDAGraphMode
from vllm.v1.worker.gpu import cudagraph_utils, model_runner
from vllm.v1.worker.gpu.cudagraph_utils import BatchExecutionDescriptor
from vllm.v1.worker.gpu.dp_utils import DPSyncState, dispatch_cg_and_sync_dp

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.cuda_graphs import manager
from elastic_daemon.rank.cuda_graphs.manager import ElasticCudaGraphManager
from elastic_daemon.rank.cuda_graphs.schedule import CAPTURE_BACKOFF_FACTOR, STEPS_BEFORE_CAPTURE
from elastic_daemon.rank.distributed.host_group import find_peer_lost
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPShard
from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

FULL, PIECEWISE, NONE = CUDAGraphMode.FULL, CUDAGraphMode.PIECEWISE, CUDAGraphMode.NONE
FIRST_CAPTURE = STEPS_BEFORE_CAPTURE + 2
"""The step of an epoch that is captured first, where all are of one size."""
CONFIG = SimpleNamespace(
    scheduler_config=SimpleNamespace(max_num_seqs=8),
    parallel_config=SimpleNamespace(tensor_parallel_size=1),
    compilation_config=SimpleNamespace(
        cudagraph_capture_sizes=[8],
        max_cudagraph_capture_size=8,
        prefill_cudagraph_capture_token_sizes=[8],
        decode_cudagraph_capture_request_sizes=[8],
        max_decode_cudagraph_capture_tokens=None,
        use_breakable_cudagraph=False,
    ),
    model_config=SimpleNamespace(max_model_len=64),
    use_cumem_cudagraph_pool=False,
    cache_config=SimpleNamespace(use_kda_recoverssm=False),
    speculative_config=None,
)
"""Of a model with graphs for steps of eight tokens."""

DECODED: dict[str, Any] = {"decode_query_len": 1} if VLLM.has_runner_v1 else {"decode_query_lens": {1: 8}}
"""The tokens that a request gets in a step."""

DECODE = BatchExecutionDescriptor(FULL, 8, 8, uniform_token_count=1)
MIXED = BatchExecutionDescriptor(PIECEWISE, 8, None)


class Graph:
    replayed = 0

    def capture_begin(self, **_: Any) -> None: ...
    def capture_end(self) -> None: ...
    def reset(self) -> None: ...

    def replay(self) -> None:
        self.replayed += 1


class Group:
    """Of an epoch. `others_can`: whether the other process can do what this one can; `words`: how often it said so."""

    others_can = True
    hierarchical = None
    world_size = 2

    def __init__(self) -> None:
        self.replays: list[list[int]] = []
        self.words = 0
        self.cpu_group = self.device_group = self

    def size(self) -> int:
        return self.world_size

    def allreduce(self, tensors: list[torch.Tensor]) -> Any:
        self.words += 1
        tensors[0] += self.others_can
        return SimpleNamespace(wait=lambda: True)

    @contextlib.contextmanager
    def capturing(self) -> Iterator[list[int]]:
        yield [24, 24, 0, 0]

    @contextlib.contextmanager
    def replaying(self, collectives: list[int]) -> Iterator[None]:
        self.replays.append(collectives)
        yield


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Group:
    group = Group()
    stream = SimpleNamespace(wait_stream=lambda other: None, synchronize=lambda: None)
    monkeypatch.setattr(torch.cuda, "CUDAGraph", Graph)
    monkeypatch.setattr(torch.cuda, "current_blas_handle", lambda: 0)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: stream)
    monkeypatch.setattr(torch.cuda, "stream", lambda stream: contextlib.nullcontext())
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    monkeypatch.setattr(manager, "get_ep_group", lambda: group)
    monkeypatch.setattr(manager, "get_tp_group", lambda: SimpleNamespace(world_size=1))
    return group


@pytest.fixture
def within(group: Group, monkeypatch: pytest.MonkeyPatch) -> Group:
    """The group of the processes of this rank, which has two."""
    within = Group()
    monkeypatch.setattr(manager, "get_dp_group", lambda: group)
    monkeypatch.setattr(manager, "get_tp_group", lambda: within)
    return within


@pytest.fixture(params=["pieces-stay", "pieces-end", "no-pieces"])
def graphs(request: pytest.FixtureRequest, group: Group, monkeypatch: pytest.MonkeyPatch) -> ElasticCudaGraphManager:
    """Those of a rank that has started, for steps of eight tokens."""
    monkeypatch.setattr(manager, "piecewise_graphs_have_collectives", lambda config: request.param == "pieces-end")
    mode = CUDAGraphMode.FULL_DECODE_ONLY if request.param == "no-pieces" else CUDAGraphMode.FULL_AND_PIECEWISE
    graphs = ElasticCudaGraphManager(CONFIG, torch.device("cpu"), mode, **DECODED)  # type: ignore[arg-type]
    graphs.ran = []  # type: ignore[attr-defined]

    def prepare(wanted: BatchExecutionDescriptor, **_: bool) -> Any:
        return lambda mode: graphs.ran.append((wanted.cg_mode, mode))  # type: ignore[attr-defined]

    manager._LazyCudaGraphManager.capture(graphs, prepare)
    return graphs


@pytest.fixture(autouse=True)
def no_device(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = SimpleNamespace(is_first_rank=True, is_last_rank=True)
    monkeypatch.setattr(cudagraph_utils, "get_pp_group", lambda: stage)
    monkeypatch.setattr(cudagraph_utils, "current_platform", SimpleNamespace(get_global_graph_pool=lambda: None))
    monkeypatch.setattr(
        cudagraph_utils, "graph_capture", lambda *_, **__: contextlib.nullcontext(SimpleNamespace(stream=None))
    )
    monkeypatch.setattr(cudagraph_utils, "is_global_first_rank", lambda: False)


def serve(graphs: ElasticCudaGraphManager, wanted: BatchExecutionDescriptor, steps: int) -> list[CUDAGraphMode]:
    return [graphs.resolve_batch(wanted, num_reqs=3).cg_mode for _ in range(steps)]


def agree_on(wanted, uniform, monkeypatch):
    """Two ranks do, before the next step. `uniform`: the tokens of each request."""
    known = {"num_tokens_across_dp": torch.tensor([wanted.num_tokens] * 2), "uniform_token_count": uniform}
    agreed = DPSyncState(**{field.name: known.get(field.name) for field in dataclasses.fields(DPSyncState)})
    monkeypatch.setattr(manager, "_original_dispatch_cg", lambda *_, **__: (wanted, agreed))


def test_vllm_uses_these_graphs_once_they_are_installed(undo_patches) -> None:
    manager.install_cudagraph_manager()
    assert model_runner.ModelCudaGraphManager is ElasticCudaGraphManager
    assert model_runner.dispatch_cg_and_sync_dp is manager._dispatch_cg_and_resolve
    source = inspect.getsource(model_runner.GPUModelRunner)
    assert "ModelCudaGraphManager(" in source and "dispatch_cg_and_sync_dp(" in source


def test_a_rank_tries_a_whole_step_as_it_starts_and_keeps_none(graphs: ElasticCudaGraphManager) -> None:
    assert graphs.can_capture
    ran = graphs.ran  # type: ignore[attr-defined]
    assert [each for each in ran if each[0] == FULL][-2:] == [(FULL, NONE), (FULL, VLLM.full_graph_capture_mode)]
    assert ((PIECEWISE, PIECEWISE) in ran) != graphs.all_graphs_per_epoch, (
        "graphs of pieces outlive groups, or end with them"
    )
    assert not graphs.graphs


@pytest.mark.parametrize("graphs", ["pieces-end"], indirect=True)
def test_the_largest_step_runs_first_whose_output_has_room_for_all(graphs: ElasticCudaGraphManager) -> None:
    large = BatchExecutionDescriptor(PIECEWISE, 16, None)
    graphs._capture_descs[PIECEWISE].insert(0, large)
    ran: list[BatchExecutionDescriptor] = []

    def prepare(wanted: BatchExecutionDescriptor, **_: bool) -> Any:
        return lambda mode: ran.append(wanted)

    manager._LazyCudaGraphManager.capture(graphs, prepare)
    assert (ran[0], set(ran[1:3])) == (large, {DECODE, MIXED})
    assert ran[3:] == [large, DECODE], "it is captured first too, so that all later graphs fit its memory"


@pytest.mark.parametrize("graphs", ["pieces-end"], indirect=True)
def test_a_rank_that_cannot_capture_its_largest_pieces_still_has_whole_steps(graphs):
    graphs._capture_descs[PIECEWISE].insert(0, BatchExecutionDescriptor(PIECEWISE, 16, None))

    def forward(mode):
        if mode == PIECEWISE:
            raise RuntimeError("out of memory")

    with capture_logs() as logs:
        manager._LazyCudaGraphManager.capture(graphs, lambda wanted, **_: forward)
    assert [line["event"] for line in logs] == ["step_not_captured", "step_captured"]
    assert graphs.can_capture


def test_a_group_serves_and_then_captures_and_replays(graphs: ElasticCudaGraphManager, group: Group) -> None:
    before = NONE if graphs.all_graphs_per_epoch else PIECEWISE
    assert serve(graphs, DECODE, FIRST_CAPTURE + 2) == [before] * (FIRST_CAPTURE - 1) + [FULL] * 3
    manager._LazyCudaGraphManager.run_fullgraph(graphs, DECODE)
    assert graphs.graphs[DECODE].replayed == 1
    assert group.replays == [[24, 24, 0, 0]]


@pytest.mark.parametrize("graphs", ["pieces-stay", "pieces-end"], indirect=True)
def test_steps_with_prompts_hold_collectives_only_where_pieces_end(
    graphs: ElasticCudaGraphManager, group: Group
) -> None:
    ways = serve(graphs, MIXED, FIRST_CAPTURE + 2)
    assert ways == (
        [NONE] * (FIRST_CAPTURE - 1) + [PIECEWISE] * 3 if graphs.all_graphs_per_epoch else [PIECEWISE] * len(ways)
    )
    assert (MIXED in graphs._collectives) == graphs.all_graphs_per_epoch
    graphs.run_pw_graph(lambda: None, {})  # type: ignore[arg-type]
    assert len(group.replays) == graphs.all_graphs_per_epoch


@pytest.mark.parametrize("graphs", ["pieces-stay"], indirect=True)
@pytest.mark.parametrize(
    "wanted", [BatchExecutionDescriptor(FULL, 6, 2, uniform_token_count=3), MIXED], ids=["not-captured", "too-large"]
)
def test_ranks_know_the_size_of_pieces_that_take_the_place_of_a_whole_step(
    graphs: ElasticCudaGraphManager, wanted: BatchExecutionDescriptor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two requests with two drafts each. Expert layers exchange as many tokens as was agreed on."""
    agree_on(wanted, 3, monkeypatch)
    settled, told = manager._dispatch_cg_and_resolve(graphs, 2, 6, 3)
    assert (settled, told.num_tokens_across_dp.tolist()) == (MIXED, [8, 8])
    # An idle rank now makes up one request of eight tokens, and its model that drafts uses the agreement again.
    (reused,) = [name for name in inspect.signature(dispatch_cg_and_sync_dp).parameters if name.startswith("dp_sync")]
    drafted, _ = dispatch_cg_and_sync_dp(None, 1, 8, 8, 2, 0, need_eager=True, **{reused: told})
    assert drafted.num_tokens == 8


@pytest.mark.parametrize("graphs", ["pieces-end"], indirect=True)
@pytest.mark.parametrize("large", [DECODE, MIXED], ids=["whole", "pieces"])
def test_a_step_is_padded_to_a_graph_of_its_kind_and_all_ranks_know_to_how_much(graphs, group, large, monkeypatch):
    small = dataclasses.replace(large, num_tokens=4, num_reqs=large.num_reqs and 4)
    serve(graphs, large, FIRST_CAPTURE)
    agree_on(small, large.uniform_token_count, monkeypatch)
    settled, told = manager._dispatch_cg_and_resolve(graphs, 3, 3, large.uniform_token_count)
    assert (settled, told.num_tokens_across_dp.tolist()) == (large, [8, 8])
    assert told.uniform_token_count == large.uniform_token_count
    assert (list(graphs._collectives), graphs._next_desc) == ([large], large)


@pytest.mark.parametrize("graphs", ["pieces-end"], indirect=True)
@pytest.mark.parametrize(
    "other",
    [
        BatchExecutionDescriptor(FULL, 4, 2, uniform_token_count=2),
        BatchExecutionDescriptor(FULL, 4, 4, max_query_len=2),
        BatchExecutionDescriptor(PIECEWISE, 4, None),
    ],
    ids=["with-drafts", "with-some-drafts", "with-a-prompt"],
)
def test_no_step_takes_the_graph_of_another_kind(graphs, other):
    serve(graphs, DECODE, FIRST_CAPTURE)
    assert [graphs.resolve_batch(other, 2) for _ in range(STEPS_BEFORE_CAPTURE + 1)][-1] == other


def test_no_rank_replays_what_another_could_not_capture(graphs: ElasticCudaGraphManager, group: Group) -> None:
    group.others_can = False
    assert FULL not in serve(graphs, DECODE, 3 * FIRST_CAPTURE)
    assert not graphs.graphs


def test_a_capture_that_has_failed_is_tried_again_and_costs_no_other_graph(graphs, group):
    other = BatchExecutionDescriptor(FULL, 4, 4, uniform_token_count=1)
    serve(graphs, other, FIRST_CAPTURE)
    group.others_can = False
    assert FULL not in serve(graphs, DECODE, STEPS_BEFORE_CAPTURE + 1)
    assert graphs.can_run_graphs()
    assert serve(graphs, other, 1) == [FULL]
    group.others_can = True
    assert serve(graphs, DECODE, CAPTURE_BACKOFF_FACTOR + 1).index(FULL) == CAPTURE_BACKOFF_FACTOR


@pytest.mark.parametrize("graphs", ["pieces-end"], indirect=True)
def test_no_piece_of_a_failed_capture_is_replayed_in_the_next(graphs, group, monkeypatch):
    """Its collectives would run, while the rank that has failed captures its own."""
    pieces = {"of another size": "graph"}
    monkeypatch.setattr(CUDAGraphWrapper, "_all_instances", [SimpleNamespace(concrete_cudagraph_entries=pieces)])
    graphs._create_forward_fn = lambda wanted, **_: lambda _: pieces.update({wanted: "graph"})
    group.others_can = False
    assert PIECEWISE not in serve(graphs, MIXED, FIRST_CAPTURE)
    assert list(pieces) == ["of another size"]


def cut_by(error, graphs, monkeypatch):
    """A capture whose end fails too, as with shared experts on a stream of their own."""

    def forward(_):
        raise error

    def end(_):
        raise RuntimeError("CUDA error: capturing stream has unjoined work")

    monkeypatch.setattr(Graph, "capture_end", end)
    graphs._create_forward_fn = lambda *_, **__: forward


def test_a_rank_without_memory_for_a_capture_goes_on_as_if_it_had_not_begun_one(graphs, monkeypatch):
    done = []
    cut_by(torch.OutOfMemoryError("CUDA out of memory"), graphs, monkeypatch)
    graphs.drop_step_state = lambda: done.append("dropped")
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: done.append("freed"))
    with capture_logs() as logged:
        assert FULL not in serve(graphs, DECODE, FIRST_CAPTURE)
    assert done == ["dropped", "freed"]
    assert [line["event"] for line in logged] == ["step_not_captured", "step_without_graph"]
    assert "out of memory" in logged[0]["error"]


def test_a_trial_that_fails_is_made_once_more(graphs):
    failures = [torch.OutOfMemoryError("CUDA out of memory")]

    def forward(mode):
        if mode != PIECEWISE and failures:
            raise failures.pop()

    graphs._capture_descs = {FULL: [DECODE]}
    manager._LazyCudaGraphManager.capture(graphs, lambda *_, **__: forward)
    assert graphs.can_capture
    assert not failures


def test_a_capture_that_a_fence_cuts_has_not_failed(graphs, group, monkeypatch):
    cut_by(PeerLost("the group was aborted"), graphs, monkeypatch)
    with pytest.raises(RuntimeError) as raised:
        serve(graphs, DECODE, FIRST_CAPTURE)
    assert find_peer_lost(raised.value)
    assert not group.words


def test_graphs_end_with_the_group(graphs: ElasticCudaGraphManager) -> None:
    serve(graphs, DECODE, FIRST_CAPTURE)
    assert graphs.graphs
    graphs.release_epoch_graphs()
    assert not graphs.graphs
    assert FULL not in serve(graphs, DECODE, FIRST_CAPTURE - 1)


@pytest.mark.parametrize("graphs", ["no-pieces"], indirect=True)
def test_a_step_uses_all_groups_of_a_rank_of_several_processes(
    graphs: ElasticCudaGraphManager, group: Group, within: Group
) -> None:
    serve(graphs, DECODE, FIRST_CAPTURE)
    manager._LazyCudaGraphManager.run_fullgraph(graphs, DECODE)
    assert len(group.replays) == 2, "shards of one number, and all shards"
    assert len(within.replays) == 1


@pytest.mark.parametrize("graphs", ["no-pieces"], indirect=True)
def test_processes_of_a_rank_agree_once_in_an_epoch_whether_they_can_run_graphs(
    graphs: ElasticCudaGraphManager, group: Group, within: Group
) -> None:
    for epoch in (1, 2):
        assert [graphs.can_run_graphs() for _ in range(3)] == [True] * 3
        assert (group.words, within.words) == (epoch, 0)
        graphs.release_epoch_graphs()
    group.others_can = False
    assert not graphs.can_run_graphs()
    assert FULL not in serve(graphs, DECODE, 2 * FIRST_CAPTURE)
    graphs.release_epoch_graphs()
    group.others_can = True
    assert graphs.can_run_graphs(), "who could not is gone"


@pytest.mark.parametrize("unable", [None, "as it starts", "in the group"])
def test_all_processes_of_all_ranks_decide_alike(
    group: Group, monkeypatch: pytest.MonkeyPatch, unable: str | None
) -> None:
    """Two ranks of two processes, which are threads here, with the groups that they have on CPU."""
    here, store = threading.local(), HashStore()
    monkeypatch.setattr(manager, "get_dp_group", lambda: here.ranks)
    monkeypatch.setattr(manager, "get_ep_group", lambda: here.all)
    monkeypatch.setattr(manager, "get_tp_group", lambda: here.within)

    def take_part(number: int) -> tuple[list[CUDAGraphMode], TPConnections]:
        def prepare(*_: Any, **__: Any) -> Any:
            if number == 3 and unable == ("as it starts" if here.all.device_group is None else "in the group"):
                raise RuntimeError("out of memory")
            return lambda mode: None

        here.ranks = here.all = here.within = SimpleNamespace(device_group=None, hierarchical=None, world_size=2)
        graphs = ElasticCudaGraphManager(CONFIG, torch.device("cpu"), CUDAGraphMode.FULL_DECODE_ONLY, **DECODED)  # type: ignore[arg-type]
        manager._LazyCudaGraphManager.capture(graphs, prepare)
        rank, shard = divmod(number, 2)
        met = TPConnections(store, "epoch", rank, 2, TPShard(shard, 2))
        here.ranks, here.all, here.within = (
            SimpleNamespace(cpu_group=one.host, device_group=Group(), hierarchical=None, world_size=one.host.size())
            for one in (met.dp, met.ep, met.tp)
        )
        return serve(graphs, DECODE, FIRST_CAPTURE + 8), met

    with ThreadPoolExecutor(4) as processes:
        found = list(processes.map(take_part, range(4)))
    for _, connections in found:
        connections.close()
    expected = [NONE] * (FIRST_CAPTURE - 1) + [NONE if unable else FULL] * 9
    assert [modes for modes, _ in found] == [expected] * 4


def test_a_step_has_run_on_the_stream_of_captures_before_one_is_captured(graphs, monkeypatch):
    current, ran = ["main"], []

    @contextlib.contextmanager
    def on(stream):
        current.append(stream)
        yield
        current.pop()

    monkeypatch.setattr(torch.cuda, "stream", on)
    monkeypatch.setattr(Graph, "capture_begin", lambda *_, **__: ran.append("capture"))
    manager._LazyCudaGraphManager.capture(graphs, lambda *_, **__: lambda _: ran.append(current[-1]))
    assert ran[-3:] == [graphs._stream, "capture", graphs._stream]
