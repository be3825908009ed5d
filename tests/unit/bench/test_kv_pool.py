"""The statistics of bench.faults kv_pool, and the damage that the chaos run does to a segment."""

import random

from bench.chaos.pool_faults import FLIPPED_BYTES, flip_bytes
from bench.faults.kv_pool import longest_waits


def test_waits_before_the_change_do_not_count():
    arrivals = [[0, 9, 10.5, 11], [0, 9.9, 10.1], [9, 14, 15], [9, 10, 13]]
    assert longest_waits(arrivals, since=10) == (5, 1.5)


def test_flipping_bytes_keeps_the_size(tmp_path):
    (path := tmp_path / "1-0.kv").write_bytes(bytes(1 << 20))
    flip_bytes(path, random.Random(0))
    assert (path.stat().st_size, path.read_bytes().count(0xFF)) == (1 << 20, FLIPPED_BYTES)
