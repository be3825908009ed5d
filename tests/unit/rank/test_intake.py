"""Long contexts enter a rank a few per step."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from elastic_daemon.rank.engine.intake import IntakePacer


def test_requests_beyond_the_budget_wait_for_a_step():
    pacer = IntakePacer(tokens_per_step=100, max_wait_s=60)
    with ThreadPoolExecutor(1) as input_thread:
        first, second, third = (input_thread.submit(pacer.admit, tokens) for tokens in (99, 5000, 1))
        assert first.result(30) is second.result(30) is None
        with pytest.raises(TimeoutError):
            third.result(0.05)
        pacer.on_step_end()
        third.result(30)


def test_each_step_renews_the_budget_and_a_rank_without_steps_still_admits():
    stepping, parked = IntakePacer(100, max_wait_s=60), IntakePacer(100, max_wait_s=0)

    def admit_all():
        for _ in range(10):
            stepping.admit(100)
            stepping.on_step_end()
            parked.admit(100)
        return "admitted"

    with ThreadPoolExecutor(1) as input_thread:
        assert input_thread.submit(admit_all).result(30) == "admitted"
