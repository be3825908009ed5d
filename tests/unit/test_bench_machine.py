"""What a benchmark says of its machine."""

from bench.machine import Ticks


def test_steal_time_is_a_share_of_all_time_in_between():
    before = Ticks.of("cpu  100 0 50 800 0 0 0 50 70 0\ncpu0 1 2 3 4 5 6 7 8 9 0\n")
    after = Ticks.of("cpu  130 10 60 810 0 0 0 90 95 0\ncpu0 2 3 4 5 6 7 8 9 10 0\n")
    assert after.stolen_since(before) == 0.4


def test_a_run_of_no_time_has_no_steal_time():
    now = Ticks.now()
    assert now.stolen_since(now) == 0
