"""The dispatcher under seeded schedules of faults. `simulation.py` has the invariants."""

import os
from collections import Counter

import pytest

from elastic_daemon.gateway.decisions.protocol import Loss, Move
from tests.unit.gateway.simulation import Simulation

SCHEDULES, PARTS = int(os.environ.get("SIM_SCHEDULES", "1000")), 4


@pytest.mark.parametrize("part", range(PARTS))
def test_invariants_hold(part):
    for seed in range(part, SCHEDULES, PARTS):
        try:
            Simulation(seed).run()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


def test_schedules_reach_every_kind_of_move_and_loss():
    runs = [Simulation(seed).run() for seed in range(150)]
    assert set(sum((run.moves for run in runs), Counter())) == set(Move)
    ends = {client.ends[0] for run in runs for client in run.clients.values()}
    assert ends == {"complete", "refused", *Loss} - {Loss.SHUTDOWN}


def test_nothing_moves_or_is_lost_without_a_fault():
    for seed in range(50):
        run = Simulation(seed, has_faults=False).run()
        assert not run.moves and {client.ends[0] for client in run.clients.values()} <= {"complete", "refused"}


@pytest.mark.parametrize("seed", range(20))
def test_only_the_request_that_kills_servers_is_given_up(seed):
    run = Simulation(seed, has_faults=False)
    run.servers = dict([next(iter(run.servers.items()))])
    run.list_servers()
    [server] = run.servers.values()
    run.is_mixed, server.models, server.context = False, {"base": ""}, 100
    enter = run.enter

    def restart_quickly(server, mode):
        enter(server, mode)
        server.until = run.now + 0.5

    run.enter, run.make_server = restart_quickly, lambda: server
    for _ in range(12):
        run.arrive()
    (culprit := run.active[seed % 12]).is_poison = True
    run.run()
    assert [client for client in run.clients.values() if client.ends != ["complete"]] == [culprit]
    assert culprit.ends == [Loss.SUSPECT]
