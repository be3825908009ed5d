"""Sandboxes are shared so that cheap jobs never wait long, and all jobs finish."""

import random

import pytest

from elastic_daemon.frontend.sandbox.scheduling import LONG_JOB_S, Scheduler, Ticket

SLOTS, TICK_S = 4, 0.05


def simulate(arrivals):
    """Run (tick, ticket, seconds), with a core for each job. Return each ticket's delay beyond its own time."""
    scheduler, left, delays = Scheduler(SLOTS), {}, {}
    costs = {ticket: (tick, seconds) for tick, ticket, seconds in arrivals}
    for now in range(100_000):
        for tick, ticket, _ in arrivals:
            if tick == now:
                scheduler.add(ticket)
        if (preempted := scheduler.find_job_to_preempt()) is not None:
            scheduler.remove(preempted)
            scheduler.add(preempted)
        while (ticket := scheduler.start_next()) is not None:
            left[ticket] = costs[ticket][1]
        assert len(scheduler.running) <= 2 * SLOTS
        for ticket in tuple(scheduler.running):
            arrived, seconds = costs[ticket]
            left[ticket] -= TICK_S
            ticket.used_s = max(ticket.used_s, seconds - left[ticket])
            if left[ticket] <= 0:
                scheduler.remove(ticket)
                delays[ticket] = (now - arrived) * TICK_S - seconds
        if len(delays) == len(arrivals):
            return delays
    raise AssertionError("some jobs never finish")


@pytest.mark.parametrize("seed", range(30))
def test_cheap_job_waits_briefly_whatever_another_client_has_sent(seed):
    rng = random.Random(seed)
    sizes, kinds = [100, 20_000, 400_000, 20_000_000], ["validating", "compiling"]
    burst = [
        (0, Ticket("a", rng.choice(kinds), rng.choice(sizes)), rng.uniform(1, 5)) for _ in range(rng.randint(1, 60))
    ]
    cheap = Ticket(rng.choice("ab"), rng.choice(kinds), rng.choice(sizes[:2]))
    delays = simulate([*burst, (rng.randint(1, 100), cheap, 0.05)])
    assert delays[cheap] <= 3 * LONG_JOB_S


def test_large_jobs_run_in_order_and_preempt_nothing():
    tickets = [Ticket("a", "validating", 1 << 20) for _ in range(3 * SLOTS)]
    delays = simulate([(0, ticket, 1.0) for ticket in tickets])
    assert [round(delays[ticket]) for ticket in tickets] == [0] * SLOTS + [1] * SLOTS + [2] * SLOTS
