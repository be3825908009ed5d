"""A fake rank that writes a heartbeat page. Arguments: RUNTIME_DIR RANK RANKS MODE WORK_S.

MODE `idle` runs an idle loop. `decode` runs two collectives per step, with WORK_S of work before each. The ranks
synchronize through counters in a shared file, and send heartbeats while waiting, as real ranks do.
"""

import mmap
import os
import sys
import time
from pathlib import Path

from watchdog.heartbeat.layout import Collective, Phase
from watchdog.heartbeat.writer import HeartbeatWriter

EPOCH = 1


def incarnation_of(rank: int) -> int:
    return 10 + rank


def main() -> None:
    directory, rank, ranks, mode = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
    work_s = float(sys.argv[5])
    writer = HeartbeatWriter(directory, rank, incarnation_of(rank))
    writer.begin_epoch(EPOCH)
    fd = os.open(directory / "barrier", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 4096)
    arrived = memoryview(mmap.mmap(fd, 4096)).cast("Q")
    print("ready", flush=True)
    while mode == "idle":
        writer.beat()
        time.sleep(0.1)
    collectives = step = 0
    while True:
        step += 1
        writer.start_step(step, Phase.DECODE)
        for kind in (Collective.DISPATCH, Collective.COMBINE):
            time.sleep(work_s)
            writer.enter(kind)
            collectives += 1
            arrived[rank] = collectives
            beat_at = time.monotonic()
            while any(arrived[peer] < collectives for peer in range(ranks)):
                time.sleep(0.002)
                if time.monotonic() - beat_at > 0.1:
                    beat_at = time.monotonic()
                    writer.beat()
            writer.complete(kind)


if __name__ == "__main__":
    main()
