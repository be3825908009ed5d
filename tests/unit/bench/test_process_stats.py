"""The process statistics with which benchmarks find leaks."""

import os
from dataclasses import replace
from typing import Any

import pytest

from bench.lib.process_stats import MASTER_ROLE, RANK_ROLE, Footprint, ProcessStats, descendants, parse_role


def process(role: str, rss: int, sockets: frozenset[int] = frozenset(), **fields: Any) -> ProcessStats:
    return replace(ProcessStats(1, role, rss, rss // 2, 10, 3, sockets), **fields)


def footprint_of(*processes: ProcessStats, listeners: frozenset[int] = frozenset()) -> Footprint:
    return Footprint.from_processes(processes, listeners)


def test_footprint_counts_a_shared_socket_once() -> None:
    ranks = process(RANK_ROLE, 900, frozenset({2, 3})), process(RANK_ROLE, 800, frozenset({3, 4}))
    footprint = footprint_of(process("supervisor", 100, frozenset({1, 2})), *ranks, listeners=frozenset({2, 4, 7}))
    assert footprint.others == {"processes": 2, "descriptors": 20, "sockets": 3, "ports": 2, "threads": 6}
    assert (footprint.lasting["processes"], footprint.rss["supervisor"]) == (1, 100)


def test_growth_is_the_maximum_over_process_kinds() -> None:
    before = footprint_of(process("zygote", 100), process(RANK_ROLE, 1))
    after = footprint_of(process("zygote", 350, threads=4), process(RANK_ROLE, 9), process("", 1))
    expected = {"processes": 1, "descriptors": 10, "sockets": 0, "ports": 0, "threads": 3, "memory": 250}
    assert after.growth(before) == expected


@pytest.mark.parametrize(
    ("title", "role"),
    [
        ("python -m elastic_daemon.cli serve --port 0", MASTER_ROLE),
        ("elastic-daemon: supervisor", "supervisor"),
        ("elastic-daemon: front end ", "front end"),
        ("elastic-daemon: zygote", "zygote"),
        ("elastic-daemon: rank 3", RANK_ROLE),
        ("python -m watchdog.cli run --runtime-dir /x", "watchdog"),
        ("sleep 5", ""),
    ],
)
def test_role_from_the_command_line(title: str, role: str) -> None:
    assert parse_role(title) == role


def test_stats_of_this_process() -> None:
    stats = ProcessStats.read(os.getpid())
    assert stats.rss >= stats.pss > 0
    assert stats.descriptors > 2
    assert os.getpid() in descendants(os.getpid())
