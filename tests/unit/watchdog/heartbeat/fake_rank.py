"""A process that writes a heartbeat page like a rank. Arguments: RUNTIME_DIR RANK MODE.

Mode `idle` runs an idle loop, `busy` updates without a pause, and `torn` stops itself in the middle of an update.
`waiting` runs the script RUNTIME_DIR/work during a step and then hangs, and `dispatching` waits in a collective.
"""

import mmap
import os
import signal
import sys
import time
from pathlib import Path

from watchdog.heartbeat.layout import ENTERED, SEQUENCE, Collective, Granularity, Phase
from watchdog.heartbeat.writer import HeartbeatWriter


def main() -> None:
    rank, mode = int(sys.argv[2]), sys.argv[3]
    mapped: list[mmap.mmap] = []

    def keep(page: mmap.mmap) -> Granularity:
        mapped.append(page)
        return Granularity.COLLECTIVE

    writer = HeartbeatWriter(Path(sys.argv[1]), rank, 10 + rank, keep)
    writer.begin_epoch(3)
    print("ready", flush=True)
    if mode == "waiting":
        writer.start_step(1, Phase.DECODE)
        os.system(f"sh {sys.argv[1]}/work")
        signal.pause()
    if mode == "dispatching":
        writer.start_step(1, Phase.DECODE)
        writer.enter(Collective.DISPATCH)
        signal.pause()
    step = 0
    while mode == "idle":
        writer.beat()
        time.sleep(0.1)
    while True:
        step += 1
        writer.start_step(step, Phase.DECODE)
        for kind in (Collective.DISPATCH, Collective.COMBINE):
            writer.enter(kind)
            writer.complete(kind)
        if mode == "torn" and step == 1000:
            words = memoryview(mapped[0]).cast("Q")
            words[SEQUENCE] += 1
            words[ENTERED] += 1
            os.kill(os.getpid(), signal.SIGSTOP)


if __name__ == "__main__":
    main()
