"""The log relay holds no line back, or an event could be seen elsewhere before it is in the log."""

import itertools
import socket
import statistics
import time
from types import SimpleNamespace

from watchdog.log_relay import run_relay

LINES = [b"line %d\n" % number for number in range(200)]


def test_line_that_follows_another_is_relayed_at_once():
    """Each line is written when the previous one arrives. One thread does both, so load cannot move the median."""
    writer, source = socket.socketpair()
    received, times = [], []

    def put(lines):
        if lines:
            received.append(lines)
            times.append(time.monotonic())
            if len(received) < len(LINES):
                writer.sendall(LINES[len(received)])
            else:
                writer.close()

    with writer, source:
        writer.sendall(LINES[0])
        run_relay({source.fileno(): (source, SimpleNamespace(put=put))})
    assert received == LINES
    assert statistics.median(later - earlier for earlier, later in itertools.pairwise(times)) < 0.001
