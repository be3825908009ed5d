"""Exits a process that may have abandoned a thread."""

import atexit
import contextlib
import os
import sys
import threading
from typing import Final, NoReturn

DAEMON_THREAD_NAME: Final = "abandonable"


def exit_process(code: int) -> NoReturn:
    """Exit the process. Skip interpreter shutdown if it could crash an abandoned thread in the middle of an import."""
    if any(thread.name == DAEMON_THREAD_NAME for thread in threading.enumerate()):
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)
    sys.exit(code)
