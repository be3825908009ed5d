"""Head failover: which head an agent follows, and what a new head adopts from the agents.

The agents do the fencing. Each follows one head at a time and relays only that head's connections to its ranks, so a
deposed head can command nobody, whether or not it knows. They also store the controller snapshot, so a head needs no
volume.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import AdapterCatalog
from elastic_daemon.controller.capacity.gpu_pool import node_of
from elastic_daemon.controller.integrity.doubted_steps import first_step, merge_spans

HEAD_CHECK_INTERVAL_S = 2.0
"""How often an agent looks for a newer term while an elected head responds: it may be unaware that it was deposed."""
MAX_REMEMBERED_HEADS = 32


@dataclass(frozen=True)
class HeadInfo:
    """A head's `id`. An elected head also has the uid of its `lease`, and a `term` that rises with each election."""

    id: str
    lease: str = ""
    term: int = 0


class Follower:
    """Decides which head an agent follows."""

    def __init__(self) -> None:
        self.head: HeadInfo | None = None
        self._highest_terms: dict[str, int] = {}  # by Lease, because one that was created again counts from the start

    def consider(self, candidate: HeadInfo, *, head_responds: bool) -> bool:
        """Follow `candidate` if it supersedes the current head, and return whether the head has changed."""
        if self.head is not None and candidate.id == self.head.id:
            return False
        highest = self._highest_terms.get(candidate.lease)
        if highest is not None and candidate.term < highest:
            return False
        # Without comparable terms the current head stays while it responds, or two heads would depose each other.
        if self.head is not None and head_responds and (highest is None or candidate.lease != self.head.lease):
            return False
        self.head = candidate
        if candidate.lease:
            self._highest_terms[candidate.lease] = candidate.term
        return True


@dataclass(frozen=True)
class ReplicatedState:
    """The state that agents keep for the next head: the `controller` snapshot, and the `barred` GPUs with the reasons.

    `config` is a digest of the model and the rank settings. `lineage` is the id of the head that started the group, and
    `generation` counts the adoptions since then. `revision` orders the states of one generation. `commit` is that
    of a Hugging Face model, which `config` does not cover. `heads` is from `list_heads`. `is_stopping` is whether the
    head was asked to stop. `adapters` is null while they are those of `--lora-modules`. `now` is when the state was
    sent, on the sender's monotonic clock, to which the times in the snapshot belong.
    """

    config: str
    lineage: str
    generation: int
    revision: int
    controller: p.ControllerSnapshot
    barred: dict[str, str]
    commit: str = ""
    heads: tuple[str, ...] = ()
    is_stopping: bool = False
    adapters: AdapterCatalog | None = None
    now: float = 0.0

    def received(self, now: float) -> "ReplicatedState":
        """Return the state on the clock of a node that receives it at `now`. All ages stay the same."""
        saved, shift = self.controller, now - self.now
        incidents = tuple(replace(incident, at=incident.at + shift) for incident in saved.incidents)
        since = saved.distrusted_since + shift if saved.cache_generation else saved.distrusted_since
        return replace(self, controller=replace(saved, incidents=incidents, distrusted_since=since), now=now)


@dataclass(frozen=True)
class RankOffer:
    """What an agent has of an earlier head: its last `state`, and the `ranks` that still run."""

    state: ReplicatedState
    ranks: frozenset[p.Identity]


@dataclass(frozen=True)
class Adoption:
    """A new head continues from `state`, with the `ranks` that run on `nodes`. Other nodes must restart theirs."""

    state: ReplicatedState
    ranks: dict[p.Identity, str]
    nodes: frozenset[str]
    awaited_nodes: frozenset[str]  # they had ranks, but have not reported


def make_portable(snapshot: p.ControllerSnapshot) -> p.ControllerSnapshot:
    """Remove what holds only on the head that saved the snapshot: its GPUs, its deadlines and its shutdown.

    The expert load goes too. It is large, and is measured again.
    """
    ranks = map(_make_rank_portable, snapshot.ranks)
    places = {rank: gpus for rank, gpus in snapshot.places.items() if node_of(gpus)}
    return replace(
        snapshot, ranks=tuple(ranks), places=places, gpus=None, stop_by=None, ended=None, closed=False, tokens=None
    )


def _make_rank_portable(rank: p.RankSnapshot) -> p.RankSnapshot:
    gpus = rank.gpus if node_of(rank.gpus) else ()
    is_portable = rank.began is None and gpus == rank.gpus  # most are, and a recovery saves several snapshots
    return rank if is_portable else replace(rank, began=None, gpus=gpus)


def list_heads(own_id: str, earlier: Iterable[str]) -> tuple[str, ...]:
    """Return the ids of the latest heads that have commanded the nodes, ending with the one that does now."""
    return (*dict.fromkeys(head for head in earlier if head not in ("", own_id)), own_id)[-MAX_REMEMBERED_HEADS:]


def is_deposed(own_id: str, joined_id: str, state: ReplicatedState | None) -> bool:
    """Return whether a node that has `state`, and last joined the head `joined_id`, shows that this one was replaced.

    Without an election no term says so. Such a head missed its successor's decisions, and must not act on its own.
    """
    return state is not None and own_id in state.heads and joined_id != own_id


def plan_adoption(reports: Mapping[str, RankOffer]) -> Adoption | None:
    """Merge the agents' reports, by node name. Return None if no rank can be adopted.

    Their states can differ, because the old head may have died between two messages, or have gone on with some of the
    agents after others had left it.
    """
    sizes: Counter[str] = Counter()
    for _, report in sorted(reports.items()):
        if report.state.controller.epoch > 0:  # the first group forms without a fence, so its epoch may be unrecorded
            sizes[report.state.lineage] += len(report.ranks)
    if not sizes.total():
        return None
    [(lineage, _)] = sizes.most_common(1)
    reports = {node: report for node, report in reports.items() if report.state.lineage == lineage}
    states = [report.state for report in reports.values()]
    newest = max(states, key=lambda state: (state.generation, state.revision))
    snapshot = newest.controller
    saved = {rank.rank: rank for rank in snapshot.ranks}
    wanted = saved.keys() | (set(snapshot.wanted) - snapshot.left_out.keys())
    # A node's own state lists its ranks even if the old head has since given the node up.
    running = [
        (rank, node)
        for node, report in sorted(reports.items())
        for rank in report.state.controller.ranks
        if (rank.rank, rank.incarnation) in report.ranks and node_of(rank.gpus) == node and rank.rank in wanted
    ]
    best = {rank.rank: (rank, node) for rank, node in sorted(running, key=lambda r: (r[0].ready, r[0].incarnation))}
    for number, (rank, _) in best.items():
        if number not in saved or (saved[number].incarnation, saved[number].gpus) != (rank.incarnation, rank.gpus):
            saved[number] = replace(rank, newcomer=True)
    taken = {gpu for rank, _ in best.values() for gpu in rank.gpus}
    epoch = max(state.controller.epoch for state in states)
    merged = replace(
        snapshot,
        epoch=epoch,
        doubted_steps=_merge_doubts([state.controller for state in states], saved.values(), epoch),
        incarnation=max(state.controller.incarnation for state in states),
        cache_generation=max(state.controller.cache_generation for state in states),
        ranks=tuple(
            rank if number in best or taken.isdisjoint(rank.gpus) else replace(rank, gpus=())
            for number, rank in sorted(saved.items())
        ),
        absent={rank: reason for rank, reason in snapshot.absent.items() if rank not in saved},
        places={rank: gpus for rank, gpus in snapshot.places.items() if rank not in saved and taken.isdisjoint(gpus)},
    )
    used_nodes = {node_of(rank.gpus) for state in states for rank in state.controller.ranks}
    adoption = Adoption(
        replace(newest, generation=newest.generation + 1, revision=0, controller=merged),
        {(rank.rank, rank.incarnation): node for rank, node in best.values()},
        frozenset(reports),
        frozenset(used_nodes - reports.keys() - {""}),
    )
    return adoption if best else None


def _merge_doubts(snapshots: Sequence[p.ControllerSnapshot], kept: Iterable[p.RankSnapshot], epoch: int) -> p.StepSpans:
    """Doubt what any of the snapshots doubts, and the unchecked steps of the ranks that the merged one omits."""
    incarnations = {rank.incarnation for rank in kept}
    omitted = [rank for snapshot in snapshots for rank in snapshot.ranks if rank.incarnation not in incarnations]
    spans = [(rank.checked_steps, first_step(epoch + 1)) for rank in omitted if rank.checked_steps is not None]
    return merge_spans((*spans, *(span for snapshot in snapshots for span in snapshot.doubted_steps)))
