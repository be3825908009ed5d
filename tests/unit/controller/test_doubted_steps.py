"""A member's unchecked steps are doubted when it goes, also through failovers, and a planned leave is checked."""

import math
import random
from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.integrity.doubted_steps import (
    MAX_SPANS,
    StepRecord,
    first_step,
    may_read,
    merge_spans,
    stamp_for,
)
from elastic_daemon.controller.nodes.head_failover import _merge_doubts
from elastic_daemon.controller.scaling.planned_changes import CHECK_TIMEOUT_S
from tests.unit.controller.corrupt_ranks import GPUS, RIGHT, WRONG, answer, asked, audited, corrupt, respond, serving
from tests.unit.controller.driver import POLICY, Shell, events, fail_over, of

START = first_step(1)
WITHOUT_LOADS = replace(POLICY, integrity_checks=True, slots=POLICY.experts)


def check(shell: Shell, rank: int, step: int, audit=RIGHT) -> None:
    shell.send(p.RankChecked(*shell.identity(rank), shell.controller.epoch, 0, 4.0, 0.0, (audit,), step))


def doubted(shell: Shell) -> p.StepSpans:
    return of(p.Regroup, respond(shell).actions)[-1].doubted_steps


def draining(rank: int) -> Shell:
    shell = serving()
    shell.command(p.RankOperation.DRAIN, rank)
    return respond(shell)


def test_each_loss_doubts_the_steps_since_that_ranks_last_clean_check() -> None:
    shell = serving(WITHOUT_LOADS)
    check(shell, 1, START + 50)
    check(shell, 1, START + 70, WRONG)
    check(shell, 2, START + 20)
    shell.exited(1)
    shell.exited(2)  # during the recovery
    assert doubted(shell) == ((START + 50, first_step(2)), (START + 20, first_step(3)))


def test_survivor_that_overwrites_slots_is_doubted_since_its_own_check() -> None:
    shell = serving(replace(POLICY, integrity_checks=True, slots=math.ceil(POLICY.experts / 3)))
    for rank in range(4):
        check(shell, rank, START + (90 if rank == 1 else 30))
    shell.exited(1)
    regroups = of(p.Regroup, respond(shell).actions)
    assert any(regroup.loads for regroup in regroups)
    assert regroups[-1].doubted_steps == ((START + 30, first_step(2)),)


def test_rank_without_a_check_is_doubted_since_it_joined_unless_checks_are_off() -> None:
    checking, trusting = serving(), serving(POLICY)
    checking.exited(1)
    trusting.exited(1)
    assert (doubted(checking), doubted(trusting)) == (((START, first_step(2)),), ())


def test_nothing_is_doubted_once_all_caches_are_dropped() -> None:
    shell = serving()
    shell.exited(3)
    corrupt(respond(shell), 1, dense=True)
    assert doubted(shell) == ()


def test_next_supervisor_knows_the_doubts_and_the_checks() -> None:
    shell = serving(WITHOUT_LOADS)
    check(shell, 1, START + 50)
    shell.exited(3)
    fail_over(respond(shell), gpus=GpuPool(GPUS, 1, 0.0))
    shell.exited(1)
    assert doubted(shell) == ((START, first_step(2)), (START + 50, first_step(4)))


def test_next_head_doubts_what_any_agent_does_and_the_ranks_that_it_omits() -> None:
    shell = serving()
    check(shell, 3, START + 9)
    old = replace(shell.snapshot, doubted_steps=((5, START),))
    new = replace(old, ranks=old.ranks[:3], doubted_steps=())
    assert _merge_doubts([old, new], new.ranks, 4) == ((5, START), (START + 9, first_step(5)))


def test_rank_leaves_only_after_a_check() -> None:
    shell = draining(1)
    assert (asked(shell.actions), shell.report().phase) == ([0, 1, 2, 3], "checking integrity")
    audited(shell)
    assert not of(p.Quiesce, shell.actions), "a rolling check may have begun much earlier"
    check(shell, 1, START + 80)
    assert len(of(p.Quiesce, answer(shell))) == 4
    shell.quiesced(0, 1, 2, 3)
    assert doubted(shell) == ((START + 80, first_step(2)),)


def test_corruption_that_the_check_finds_drops_all_caches() -> None:
    shell = draining(1)
    assert events("corruption_detected", corrupt(shell, 1))
    assert of(p.Regroup, respond(shell).actions)[-1].cache_generation == 1


def test_rank_leaves_unchecked_if_the_check_does_not_end() -> None:
    shell = draining(1)
    assert of(p.Quiesce, shell.send(p.Tick(), after=CHECK_TIMEOUT_S))
    shell.quiesced(0, 1, 2, 3)
    assert doubted(shell) == ((START, first_step(2)),)


def test_oldest_spans_merge_without_a_gap() -> None:
    spans = merge_spans((10 * index, 10 * index + 5) for index in range(MAX_SPANS + 2))
    assert (len(spans), spans[:2]) == (MAX_SPANS, ((0, 25), (30, 35)))


@pytest.mark.parametrize("seed", range(30))
def test_no_request_reads_what_a_rank_spoiled_that_was_lost_before_its_admission(seed) -> None:
    """Each block carries the truth: the corrupted ranks whose values it derives from."""
    rng, record, epoch, step = random.Random(seed), StepRecord(), 1, START
    members, corrupted, lost_at = {(0, 0), (0, 1), (0, 2)}, set(), {}
    blocks, requests, reads = [], [], 0  # (stamp, causes) and (admitted, causes)
    for member in members:
        record.on_resumed(member, epoch)
    for _ in range(600):
        chance, member = rng.random(), rng.choice(sorted(members))
        if chance < 0.02:
            corrupted.add(member)
        elif chance < 0.05:
            record.on_gone(member, epoch)
            epoch += 1
            step = lost_at[member] = first_step(epoch)
            members = members - {member} | {(epoch, 0)}
            record.on_resumed((epoch, 0), epoch)
        elif chance < 0.3 and member not in corrupted:
            record.on_clean_check(member, step, 0.0)
        elif chance < 0.45:
            requests = [*requests[-3:], (step, set())]
        elif requests:
            admitted, causes = rng.choice(requests)
            for stamp, spoiled_by in rng.sample(blocks, min(len(blocks), 2)):
                if may_read(record.doubted, admitted, stamp):
                    assert all(lost_at.get(cause, admitted + 1) > admitted for cause in spoiled_by)
                    causes |= spoiled_by
                    reads += 1
            causes |= corrupted & members
            stamp = stamp_for(record.doubted, admitted, step)
            assert may_read(record.doubted, admitted, stamp)
            blocks.append((stamp, frozenset(causes)))
            step += 1
    assert reads and lost_at
