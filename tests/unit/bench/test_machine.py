"""The steal time that benchmarks report."""

import psutil

from bench.lib.report import steal_fraction


def test_steal_time_is_a_fraction_of_all_cpu_time():
    times = psutil.cpu_times()._replace
    before = times(user=100, nice=0, system=50, idle=800, steal=50, guest=70)
    after = times(user=130, nice=10, system=60, idle=810, steal=90, guest=95)
    assert steal_fraction(before, after) == 0.4


def test_empty_interval_has_no_steal_time():
    now = psutil.cpu_times()
    assert steal_fraction(now, now) == 0
