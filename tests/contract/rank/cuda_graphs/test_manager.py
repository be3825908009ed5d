"""Per-epoch CUDA graphs, with vLLM's real graph manager and fake streams and graphs."""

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
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, needs(V0_36)]

FULL, PIECEWISE, NONE = CUDAGraphMode.FULL, CUDAGraphMode.PIECEWISE, CUDAGraphMode.NONE
FIRST_CAPTURE = STEPS_BEFORE_CAPTURE + 2  # the step of an epoch that is captured first, if all have the same size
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
"""A model with graphs for steps of eight tokens."""

DECODE_KWARGS: dict[str, Any] = {"decode_query_lens": {1: 8}}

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
    """A fake group of two. `others_can` is the other process's vote, and `votes` counts the all-reduces."""

    others_can = True
    hierarchical = None
    world_size = 2

    def __init__(self) -> None:
        self.replays: list[list[int]] = []
        self.votes = 0
        self.cpu_group = self.device_group = self

    def size(self) -> int:
        return self.world_size

    def allreduce(self, tensors: list[torch.Tensor]) -> Any:
        self.votes += 1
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
def tp(group: Group, monkeypatch: pytest.MonkeyPatch) -> Group:
    """The TP group of a rank with two shards."""
    tp = Group()
    monkeypatch.setattr(manager, "get_dp_group", lambda: group)
    monkeypatch.setattr(manager, "get_tp_group", lambda: tp)
    return tp


@pytest.fixture(params=["piecewise-static", "piecewise-per-epoch", "full-only"])
def graphs(request: pytest.FixtureRequest, group: Group, monkeypatch: pytest.MonkeyPatch) -> ElasticCudaGraphManager:
    """The graph manager of a rank that has started."""
    per_epoch = request.param == "piecewise-per-epoch"
    monkeypatch.setattr(manager, "piecewise_graphs_have_collectives", lambda config: per_epoch)
    mode = CUDAGraphMode.FULL_DECODE_ONLY if request.param == "full-only" else CUDAGraphMode.FULL_AND_PIECEWISE
    graphs = ElasticCudaGraphManager(CONFIG, torch.device("cpu"), mode, **DECODE_KWARGS)  # type: ignore[arg-type]
    graphs.ran = []  # type: ignore[attr-defined]

    def prepare(desc: BatchExecutionDescriptor, **_: bool) -> Any:
        return lambda mode: graphs.ran.append((desc.cg_mode, mode))  # type: ignore[attr-defined]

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


def serve(graphs: ElasticCudaGraphManager, desc: BatchExecutionDescriptor, steps: int) -> list[CUDAGraphMode]:
    return [graphs.resolve_batch(desc, num_reqs=3).cg_mode for _ in range(steps)]


def agree_on(desc, uniform, monkeypatch):
    """Make two ranks agree on the next batch. `uniform` is the number of tokens of each request."""
    known = {"num_tokens_across_dp": torch.tensor([desc.num_tokens] * 2), "uniform_token_count": uniform}
    agreed = DPSyncState(**{field.name: known.get(field.name) for field in dataclasses.fields(DPSyncState)})
    monkeypatch.setattr(manager, "_original_dispatch_cg", lambda *_, **__: (desc, agreed))


def test_install_replaces_vllms_manager(undo_patches) -> None:
    manager.install_cudagraph_manager()
    assert model_runner.ModelCudaGraphManager is ElasticCudaGraphManager
    assert model_runner.dispatch_cg_and_sync_dp is manager._dispatch_cg_and_resolve
    source = inspect.getsource(model_runner.GPUModelRunner)
    assert "ModelCudaGraphManager(" in source and "dispatch_cg_and_sync_dp(" in source


def test_startup_captures_a_trial_and_keeps_no_full_graph(graphs: ElasticCudaGraphManager) -> None:
    assert graphs.can_capture
    ran = graphs.ran  # type: ignore[attr-defined]
    assert [call for call in ran if call[0] == FULL][-2:] == [(FULL, NONE), (FULL, FULL)]
    assert ((PIECEWISE, PIECEWISE) in ran) != graphs.all_graphs_per_epoch, (
        "only piecewise graphs that outlive their group are captured at startup"
    )
    assert not graphs.graphs


@pytest.mark.parametrize("graphs", ["piecewise-per-epoch"], indirect=True)
def test_largest_step_warms_up_first(graphs: ElasticCudaGraphManager) -> None:
    large = BatchExecutionDescriptor(PIECEWISE, 16, None)
    graphs._capture_descs[PIECEWISE].insert(0, large)
    ran: list[BatchExecutionDescriptor] = []

    def prepare(desc: BatchExecutionDescriptor, **_: bool) -> Any:
        return lambda mode: ran.append(desc)

    manager._LazyCudaGraphManager.capture(graphs, prepare)
    assert (ran[0], set(ran[1:3])) == (large, {DECODE, MIXED})
    assert ran[3:] == [large, DECODE], "it is also captured first, so that all later graphs fit in its memory"


@pytest.mark.parametrize("graphs", ["piecewise-per-epoch"], indirect=True)
def test_full_graphs_work_if_the_largest_piecewise_capture_fails(graphs):
    graphs._capture_descs[PIECEWISE].insert(0, BatchExecutionDescriptor(PIECEWISE, 16, None))

    def forward(mode):
        if mode == PIECEWISE:
            raise RuntimeError("out of memory")

    with capture_logs() as logs:
        manager._LazyCudaGraphManager.capture(graphs, lambda desc, **_: forward)
    assert [entry["event"] for entry in logs] == ["step_not_captured", "step_captured"]
    assert graphs.can_capture


def test_epoch_runs_eagerly_then_captures_and_replays(graphs: ElasticCudaGraphManager, group: Group) -> None:
    before = NONE if graphs.all_graphs_per_epoch else PIECEWISE
    assert serve(graphs, DECODE, FIRST_CAPTURE + 2) == [before] * (FIRST_CAPTURE - 1) + [FULL] * 3
    manager._LazyCudaGraphManager.run_fullgraph(graphs, DECODE)
    assert graphs.graphs[DECODE].replayed == 1
    assert group.replays == [[24, 24, 0, 0]]


@pytest.mark.parametrize("graphs", ["piecewise-static", "piecewise-per-epoch"], indirect=True)
def test_piecewise_graphs_have_collectives_only_if_per_epoch(graphs: ElasticCudaGraphManager, group: Group) -> None:
    modes = serve(graphs, MIXED, FIRST_CAPTURE + 2)
    assert modes == (
        [NONE] * (FIRST_CAPTURE - 1) + [PIECEWISE] * 3 if graphs.all_graphs_per_epoch else [PIECEWISE] * len(modes)
    )
    assert (MIXED in graphs._collectives) == graphs.all_graphs_per_epoch
    graphs.run_pw_graph(lambda: None, {})  # type: ignore[arg-type]
    assert len(group.replays) == graphs.all_graphs_per_epoch


@pytest.mark.parametrize("graphs", ["piecewise-static"], indirect=True)
@pytest.mark.parametrize(
    "desc", [BatchExecutionDescriptor(FULL, 6, 2, uniform_token_count=3), MIXED], ids=["not-captured", "too-large"]
)
def test_piecewise_fallback_updates_the_agreed_token_counts(
    graphs: ElasticCudaGraphManager, desc: BatchExecutionDescriptor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two requests have two draft tokens each. MoE layers exchange the agreed number of tokens."""
    agree_on(desc, 3, monkeypatch)
    resolved, sync = manager._dispatch_cg_and_resolve(graphs, 2, 6, 3)
    assert (resolved, sync.num_tokens_across_dp.tolist()) == (MIXED, [8, 8])
    # An idle rank now builds one dummy request of eight tokens, and its draft model reuses the agreement.
    (reused,) = [name for name in inspect.signature(dispatch_cg_and_sync_dp).parameters if name.startswith("dp_sync")]
    drafted, _ = dispatch_cg_and_sync_dp(None, 1, 8, 8, 2, 0, need_eager=True, **{reused: sync})
    assert drafted.num_tokens == 8


@pytest.mark.parametrize("graphs", ["piecewise-per-epoch"], indirect=True)
@pytest.mark.parametrize("large", [DECODE, MIXED], ids=["full", "piecewise"])
def test_padding_updates_the_agreed_token_counts(graphs, group, large, monkeypatch):
    small = dataclasses.replace(large, num_tokens=4, num_reqs=large.num_reqs and 4)
    serve(graphs, large, FIRST_CAPTURE)
    agree_on(small, large.uniform_token_count, monkeypatch)
    resolved, sync = manager._dispatch_cg_and_resolve(graphs, 3, 3, large.uniform_token_count)
    assert (resolved, sync.num_tokens_across_dp.tolist()) == (large, [8, 8])
    assert sync.uniform_token_count == large.uniform_token_count
    assert (list(graphs._collectives), graphs._next_desc) == ([large], large)


@pytest.mark.parametrize("graphs", ["piecewise-per-epoch"], indirect=True)
@pytest.mark.parametrize(
    "other",
    [
        BatchExecutionDescriptor(FULL, 4, 2, uniform_token_count=2),
        BatchExecutionDescriptor(FULL, 4, 4, max_query_len=2),
        BatchExecutionDescriptor(PIECEWISE, 4, None),
    ],
    ids=["with-drafts", "with-some-drafts", "with-a-prompt"],
)
def test_step_is_not_padded_to_a_graph_of_another_kind(graphs, other):
    serve(graphs, DECODE, FIRST_CAPTURE)
    assert [graphs.resolve_batch(other, 2) for _ in range(STEPS_BEFORE_CAPTURE + 1)][-1] == other


def test_no_rank_replays_a_graph_that_another_failed_to_capture(graphs: ElasticCudaGraphManager, group: Group) -> None:
    group.others_can = False
    assert FULL not in serve(graphs, DECODE, 3 * FIRST_CAPTURE)
    assert not graphs.graphs


def test_failed_capture_is_retried_and_keeps_other_graphs(graphs, group):
    other = BatchExecutionDescriptor(FULL, 4, 4, uniform_token_count=1)
    serve(graphs, other, FIRST_CAPTURE)
    group.others_can = False
    assert FULL not in serve(graphs, DECODE, STEPS_BEFORE_CAPTURE + 1)
    assert graphs.can_run_graphs()
    assert serve(graphs, other, 1) == [FULL]
    group.others_can = True
    assert serve(graphs, DECODE, CAPTURE_BACKOFF_FACTOR + 1).index(FULL) == CAPTURE_BACKOFF_FACTOR


@pytest.mark.parametrize("graphs", ["piecewise-per-epoch"], indirect=True)
def test_pieces_of_a_failed_capture_are_discarded(graphs, group, monkeypatch):
    """Otherwise their collectives would be replayed while the rank that failed captures its own."""
    pieces = {"of another size": "graph"}
    monkeypatch.setattr(CUDAGraphWrapper, "_all_instances", [SimpleNamespace(concrete_cudagraph_entries=pieces)])
    graphs._create_forward_fn = lambda desc, **_: lambda _: pieces.update({desc: "graph"})
    group.others_can = False
    assert PIECEWISE not in serve(graphs, MIXED, FIRST_CAPTURE)
    assert list(pieces) == ["of another size"]


def fail_capture(error, graphs, monkeypatch):
    """Make a capture raise `error`, and its end fail too, as with shared experts on a separate stream."""

    def forward(_):
        raise error

    def end(_):
        raise RuntimeError("CUDA error: capturing stream has unjoined work")

    monkeypatch.setattr(Graph, "capture_end", end)
    graphs._create_forward_fn = lambda *_, **__: forward


def test_out_of_memory_in_a_capture_is_rolled_back(graphs, monkeypatch):
    done = []
    fail_capture(torch.OutOfMemoryError("CUDA out of memory"), graphs, monkeypatch)
    graphs.drop_step_state = lambda: done.append("dropped")
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: done.append("freed"))
    with capture_logs() as logged:
        assert FULL not in serve(graphs, DECODE, FIRST_CAPTURE)
    assert done == ["dropped", "freed"]
    assert [entry["event"] for entry in logged] == ["step_not_captured", "step_without_graph"]
    assert "out of memory" in logged[0]["error"]


def test_failed_trial_is_retried_once(graphs):
    failures = [torch.OutOfMemoryError("CUDA out of memory")]

    def forward(mode):
        if mode != PIECEWISE and failures:
            raise failures.pop()

    graphs._capture_descs = {FULL: [DECODE]}
    manager._LazyCudaGraphManager.capture(graphs, lambda *_, **__: forward)
    assert graphs.can_capture
    assert not failures


def test_capture_interrupted_by_a_fence_raises_without_a_vote(graphs, group, monkeypatch):
    fail_capture(PeerLost("the group was aborted"), graphs, monkeypatch)
    with pytest.raises(RuntimeError) as raised:
        serve(graphs, DECODE, FIRST_CAPTURE)
    assert find_peer_lost(raised.value)
    assert not group.votes


def test_graphs_are_released_with_their_group(graphs: ElasticCudaGraphManager) -> None:
    serve(graphs, DECODE, FIRST_CAPTURE)
    assert graphs.graphs
    graphs.release_epoch_graphs()
    assert not graphs.graphs
    assert FULL not in serve(graphs, DECODE, FIRST_CAPTURE - 1)


@pytest.mark.parametrize(
    ("graphs", "with_tp", "across_nodes"),
    [("piecewise-static", False, PIECEWISE), ("full-only", True, NONE), ("piecewise-per-epoch", True, NONE)],
    indirect=["graphs"],
)
def test_full_graphs_are_used_in_the_epochs_whose_ranks_share_a_node(graphs, with_tp, across_nodes, group, request):
    """The group starts on one node, spreads to a second one, and shrinks back."""
    if with_tp:
        request.getfixturevalue("tp")
    graphs._graphs_captured = True

    def decode():
        return manager._dispatch_cg_and_resolve(graphs, 3, 3, 1, 1, 0)[0]

    for nodes in (None, [0, 1], None):
        graphs.release_epoch_graphs()
        group.hierarchical, group.votes = nodes and SimpleNamespace(nodes=nodes), 0
        with capture_logs() as logs:
            steps = [decode() for _ in range(FIRST_CAPTURE + 1)]
        assert [entry["event"] for entry in logs] == ["graphs_off_across_nodes" if nodes else "step_captured"]
        if nodes is None:
            assert steps[-2:] == [DECODE] * 2
        else:
            tokens = 3 if across_nodes == NONE else 8  # an eager step is not padded
            assert {(step.cg_mode, step.num_tokens) for step in steps} == {(across_nodes, tokens)}
            assert not (graphs.graphs or graphs._collectives or group.votes)


def test_a_full_graph_that_vllm_selects_across_nodes_is_not_captured(graphs, group):
    """vLLM selects graphs for decodes of varying lengths even if the batch is not uniform."""
    group.hierarchical = SimpleNamespace(nodes=[0, 1])
    assert FULL not in serve(graphs, DECODE, 2 * FIRST_CAPTURE)
    assert not graphs.graphs


@pytest.mark.parametrize("graphs", ["full-only"], indirect=True)
def test_tp_replay_counts_in_all_three_groups(graphs: ElasticCudaGraphManager, group: Group, tp: Group) -> None:
    serve(graphs, DECODE, FIRST_CAPTURE)
    manager._LazyCudaGraphManager.run_fullgraph(graphs, DECODE)
    assert len(group.replays) == 2, "the DP and EP groups"
    assert len(tp.replays) == 1


@pytest.mark.parametrize("graphs", ["full-only"], indirect=True)
def test_tp_shards_vote_once_per_epoch(graphs: ElasticCudaGraphManager, group: Group, tp: Group) -> None:
    for epoch in (1, 2):
        assert [graphs.can_run_graphs() for _ in range(3)] == [True] * 3
        assert (group.votes, tp.votes) == (epoch, 0)
        graphs.release_epoch_graphs()
    group.others_can = False
    assert not graphs.can_run_graphs()
    assert FULL not in serve(graphs, DECODE, 2 * FIRST_CAPTURE)
    graphs.release_epoch_graphs()
    group.others_can = True
    assert graphs.can_run_graphs(), "the process that could not has left"


@pytest.mark.parametrize("unable", [None, "at startup", "in the group"])
def test_all_shards_of_all_ranks_decide_alike(
    group: Group, monkeypatch: pytest.MonkeyPatch, unable: str | None
) -> None:
    """Two ranks with two shards each run as threads, with real CPU groups."""
    local, store = threading.local(), HashStore()
    monkeypatch.setattr(manager, "get_dp_group", lambda: local.ranks)
    monkeypatch.setattr(manager, "get_ep_group", lambda: local.all)
    monkeypatch.setattr(manager, "get_tp_group", lambda: local.tp)

    def run_shard(number: int) -> tuple[list[CUDAGraphMode], TPConnections]:
        def prepare(*_: Any, **__: Any) -> Any:
            if number == 3 and unable == ("at startup" if local.all.device_group is None else "in the group"):
                raise RuntimeError("out of memory")
            return lambda mode: None

        local.ranks = local.all = local.tp = SimpleNamespace(device_group=None, hierarchical=None, world_size=2)
        graphs = ElasticCudaGraphManager(CONFIG, torch.device("cpu"), CUDAGraphMode.FULL_DECODE_ONLY, **DECODE_KWARGS)  # type: ignore[arg-type]
        manager._LazyCudaGraphManager.capture(graphs, prepare)
        rank, shard = divmod(number, 2)
        connections_of_shard = TPConnections(store, "epoch", rank, 2, TPShard(shard, 2))
        local.ranks, local.all, local.tp = (
            SimpleNamespace(
                cpu_group=connection.host, device_group=Group(), hierarchical=None, world_size=connection.host.size()
            )
            for connection in (connections_of_shard.dp, connections_of_shard.ep, connections_of_shard.tp)
        )
        return serve(graphs, DECODE, FIRST_CAPTURE + 8), connections_of_shard

    with ThreadPoolExecutor(4) as processes:
        results = list(processes.map(run_shard, range(4)))
    for _, connections in results:
        connections.close()
    expected = [NONE] * (FIRST_CAPTURE - 1) + [NONE if unable else FULL] * 9
    assert [modes for modes, _ in results] == [expected] * 4


def test_warmup_runs_on_the_capture_stream(graphs, monkeypatch):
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
