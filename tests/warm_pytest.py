"""Run pytest and its workers in forks of the fork server, with vLLM already imported. Takes pytest's arguments."""

from __future__ import annotations

import signal
import sys

from tests import nursery


def main() -> int:
    process = nursery.start("pytest", *sys.argv[1:], output=1)
    while True:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)


if __name__ == "__main__":
    sys.exit(main())
