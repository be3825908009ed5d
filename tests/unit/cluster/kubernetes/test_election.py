"""The election under seeded schedules of faults. `simulation.World` checks the invariants in every test."""

import asyncio
import os
from asyncio import sleep

import pytest

from elastic_daemon.cluster.kubernetes.decisions import CLIENTS_LABEL, LEADER_LABEL, LEASE_DURATION_S, Lease, Pod
from tests.unit.cluster.kubernetes.simulation import now, simulate

SCHEDULES = max(int(os.environ.get("SIM_SCHEDULES", "1000")) // 10, 1)
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


async def start(world, count=3):
    """Start heads at random phases to each other. The first one leads, and the last one is the newest."""
    heads = []
    for pod in "abc"[:count]:
        heads.append(world.start(pod))
        await sleep(world.random.uniform(1, 2))
    assert world.is_led_by(heads[0])
    return heads


@scenario
async def dead_leader_is_replaced_within_ten_seconds(world):
    leader, *_ = await start(world)
    leader.kill()
    await sleep(LEASE_DURATION_S - 1.5)
    assert not world.leaders
    await sleep(11.5 - LEASE_DURATION_S)
    (successor,) = world.leaders
    assert world.is_led_by(successor) and successor.leadership == (leader.leadership[0], 2)


@scenario
async def outage_causes_no_failover(world):
    leader, standby, _ = await start(world)
    world.down_until = now() + world.random.uniform(1, 40)
    standby.paused_until = world.down_until  # so it never sees a call fail
    leader.cut_off_until = world.down_until + 2
    await sleep(60)
    assert world.is_led_by(leader)


@scenario
async def serving_leader_survives_its_own_api_failures(world):
    leader, standby, _ = await start(world)
    leader.api_fails_until = now() + world.random.uniform(8, 60)
    await sleep(2)
    if world.random.random() < 0.5:
        world.lease = Lease()
    world.start("d")  # the leader cannot give this pod the term
    await sleep(70)
    assert world.is_led_by(leader) and world.lease.term == 1
    assert standby.events.count("lease_overdue") in (1, 2)


@scenario
async def leader_that_lacks_more_than_the_api_server_is_replaced_as_fast_as_a_dead_one(world):
    for fault in ("dead", "partitioned", "stalled", "without nodes", "sharing its clients"):
        leader = (await start(world))[0]
        leader.api_fails_until = now() + 100
        await sleep(world.random.choice((0, world.random.uniform(0, 20))))
        match fault:
            case "dead":
                leader.kill()
            case "partitioned":
                leader.cut_off_until = now() + 100
            case "stalled":
                leader.paused_until = now() + 100
            case "without nodes":
                leader.is_serving = False
            case "sharing its clients":
                world.pods["gone"] = Pod("gone", labels={CLIENTS_LABEL: "moe"})
        await sleep(LEASE_DURATION_S + 1.5)
        assert world.lease.term == 2, fault
        for head in world.started:
            head.kill()
        world.lease, world.pods = Lease(), {}


@scenario
async def restarted_leader_resets_clients_that_its_stale_label_attracts(world):
    leader, standby = await start(world, 2)
    leader.kill()
    await sleep(10)
    restarted = world.start("a")
    for reaches_api, limit_s in ((True, 1.2), (False, 5.5)):
        restarted.api_fails_until = 0.0 if reaches_api else now() + 100
        for _ in range(20):
            restarted.backlog.append(now())
            await sleep(world.random.uniform(0, 1))
        await sleep(limit_s)
        assert not restarted.backlog and max(restarted.backlog.resets) < limit_s
    assert world.is_led_by(standby)


async def send_clients(world, heads):
    """Through a Service that follows the label at once."""
    while True:
        await sleep(0.005)
        for head in heads:
            if head.pod in world.labelled(CLIENTS_LABEL):
                head.backlog.append(now())


@scenario
async def handover_resets_no_client(world):
    leader, standby = await start(world, 2)
    standby.backlog.append(now())  # a stray one, which the others queue behind
    await sleep(world.random.uniform(0, 0.5))
    standby.api_fails_until = now() + world.random.choice((0, 1))
    clients = asyncio.create_task(send_clients(world, [standby]))
    assert await leader.election.redirect_clients()
    await sleep(10)
    await leader.election.release()
    leader.kill()
    await sleep(7)
    clients.cancel()
    assert world.is_led_by(standby) and standby.backlog and len(standby.backlog.resets) <= 1


@scenario
async def successor_resets_its_clients_once_it_cannot_take_over(world):
    leader, _, newest = await start(world)
    assert await leader.election.redirect_clients()
    newest.backlog.append(now())
    await sleep(10)
    assert newest.backlog
    if is_replaced := world.random.random() < 0.5:
        world.change_pod("c", ready=False)
    else:
        world.down_until = now() + 100
    await sleep(2.5 if is_replaced else 5.5)
    assert not newest.backlog


@scenario
async def failing_lists_do_not_cost_the_lease(world):
    leader, *_ = await start(world)
    world.lists_fail_until = now() + 60
    for _ in range(10):
        version = world.lease.version
        await sleep(4)
        assert world.lease.version != version and world.is_led_by(leader)


@scenario
async def deleted_lease_is_restored_by_the_leader(world):
    leader, *_ = await start(world, 2)
    world.lease, leader.cut_off_until = Lease(), now() + 3
    world.start("c")  # it has never seen the Lease
    await sleep(20)
    assert world.is_led_by(leader) and world.lease.term == 1


@scenario
async def term_rises_after_lease_and_leader_are_lost(world):
    (leader,) = await start(world, 1)
    world.lease = Lease()
    leader.kill()
    other = world.start("b")
    await sleep(10)
    assert world.is_led_by(other) and other.leadership[1] == 2


@scenario
async def returning_leader_is_deposed_and_takes_no_label(world):
    leader, standby = await start(world, 2)
    setattr(leader, world.random.choice(["paused_until", "cut_off_until"]), now() + 15)
    await sleep(14)
    if world.random.random() < 0.5:
        world.lease = Lease()
    for _ in range(200):
        assert world.labelled(LEADER_LABEL) == world.labelled(CLIENTS_LABEL) == {"b"}
        await sleep(0.05)
    assert leader.deposed and world.is_led_by(standby)


@scenario
async def next_supervisor_resumes_the_term(world):
    leader, *_ = await start(world)
    for resume in (None, leader.leadership):
        world.leaders[0].kill()
        resumed = world.start("a", leader.holder, resume)
        await sleep(20)
        assert world.is_led_by(resumed) and resumed.leadership == leader.leadership
    resumed.kill()
    await sleep(10)
    late = world.start("a", leader.holder, leader.leadership)
    await sleep(1)
    assert late.deposed


@scenario
async def restarted_container_takes_its_lease_at_once_in_a_new_term(world):
    leader, *_ = await start(world)
    leader.kill()
    restarted = world.start("a")
    await sleep(0.5)
    assert world.is_led_by(restarted) and restarted.leadership[1] == 2


@scenario
async def restarted_standby_removes_its_stale_labels(world):
    leader, _ = await start(world, 2)
    leader.paused_until = now() + 4
    await sleep(0.1)
    world.change_pod("b", labels=world.pods["a"].labels)
    await sleep(2)
    assert world.is_led_by(leader)


@scenario
async def handover_goes_to_the_newest_standby(world):
    leader, _, newest = await start(world)
    assert await leader.election.redirect_clients()
    world.start("d")  # newer, but clients already wait for the other
    await sleep(20)
    assert (world.labelled(LEADER_LABEL), world.labelled(CLIENTS_LABEL)) == ({"a"}, {"c"})
    released = world.random.random() < 0.5
    if released:
        newest.paused_until = now() + 3
        await leader.election.release()
    leader.kill()
    await sleep(4.5 if released else 10)
    assert world.is_led_by(newest) and not world.endpoint_gaps


@scenario
async def handover_survives_the_loss_of_its_successor(world):
    leader, older, newest = await start(world)
    assert await leader.election.redirect_clients()
    if released_first := world.random.random() < 0.5:
        newest.kill()
        await leader.election.release()
    newest.kill()
    world.change_pod("c", terminating=True)
    await sleep(2)
    assert world.labelled(CLIENTS_LABEL) == {"b"}
    if not released_first:
        await leader.election.release()
    leader.kill()
    await sleep(1)
    assert world.is_led_by(older) and not world.endpoint_gaps


@scenario
async def clients_stay_without_an_available_standby(world):
    leader, *standbys = await start(world)
    world.change_pod("b", ready=False)
    world.change_pod("c", terminating=True)
    for standby in standbys:
        await standby.election.release()
    assert not await leader.election.redirect_clients()
    assert world.is_led_by(leader)
    await leader.election.release()
    await sleep(20)
    assert world.lease.holder is None


@scenario
async def handover_gives_up_in_an_outage(world):
    leader, *_ = await start(world)
    world.down_until = (started_at := now()) + 100
    assert not await leader.election.redirect_clients()
    await leader.election.release()
    assert now() - started_at < 6.1


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario):
    for seed in range(10):
        simulate(scenario, seed)


async def hand_over(head):
    await head.election.redirect_clients()
    await sleep(head.world.random.uniform(0, 4))
    await head.election.release()
    head.kill()


async def random_faults(world):
    rng = world.random
    heads = {pod: world.start(pod) for pod in "abc"[: rng.choice((2, 3))]}
    for _ in range(20):
        await sleep(rng.expovariate(1 / 3))
        head, until = heads[rng.choice(list(heads))], now() + rng.uniform(0, 15)
        faults = "pause partition api nodes loss outage kill supervisor handover delete readiness"
        match rng.choice(faults.split()):
            case _ if not head.alive:
                heads[head.pod] = world.start(head.pod)
            case "pause":
                head.paused_until = until
            case "partition":
                head.cut_off_until = until
            case "api":
                head.api_fails_until = until
            case "nodes":
                head.is_serving = not head.is_serving
            case "loss":
                head.loss_rate = rng.choice((0.0, 0.1, 0.4))
            case "outage":
                world.down_until = until
            case "kill":
                head.kill()
            case "supervisor":
                head.kill()
                heads[head.pod] = world.start(head.pod, head.holder, head.leadership)
            case "handover":
                head.tasks.append(asyncio.create_task(hand_over(head)))
            case "delete":
                world.lease = Lease()
            case "readiness":
                world.change_pod(head.pod, ready=rng.random() < 0.5)
    for _ in range(3):  # the kubelet restarts containers, and deposed leaders exit
        for pod, head in heads.items():
            head.loss_rate = 0.0
            heads[pod] = head if head.alive else world.start(pod)
        await sleep(12)
    (leader,) = world.leaders
    assert world.labelled(LEADER_LABEL) == {leader.pod}
    assert world.labelled(CLIENTS_LABEL) == {world.lease.successor or leader.pod}
    assert leader.leadership[1] == world.lease.term == max(pod.term for pod in world.pods.values())
    assert not world.endpoint_gaps


@pytest.mark.long
def test_random_faults_leave_one_leader():
    for seed in range(SCHEDULES):
        try:
            simulate(random_faults, seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
