"""Run pytest and its workers in forks of the fork server, with vLLM already imported. Takes pytest's arguments."""

import signal
import sys

from tests.support import fork_server


def main() -> int:
    process = fork_server.start("pytest", *sys.argv[1:], output=1)
    while True:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)


if __name__ == "__main__":
    sys.exit(main())
