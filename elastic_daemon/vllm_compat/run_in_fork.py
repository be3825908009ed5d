"""Work that the zygote leaves to a fork, since it would leave threads behind, or a GPU in use."""

from __future__ import annotations

import os
import pickle
import signal
import traceback
from collections.abc import Callable
from typing import NoReturn, TypeVar

from elastic_daemon.errors import ElasticError
from watchdog.system.linux import die_with_parent, wait_readable

T = TypeVar("T")

POLL_INTERVAL_S = 1.0


def run_in_fork(fn: Callable[[], T], description: str, on_poll: Callable[[], None] = lambda: None) -> T:
    """What `body` returns. `does`: what the process does, for messages. `look` is called now and then meanwhile, and
    ends the fork by raising.

    Raises the ElasticError that `body` has raised, or RuntimeError with anything else.
    """
    reader, writer = os.pipe()
    parent = os.getpid()
    if (pid := os.fork()) == 0:
        _child_main(fn, parent, writer)
    os.close(writer)
    try:
        with os.fdopen(reader, "rb") as pipe:
            while not wait_readable(pipe, POLL_INTERVAL_S):
                on_poll()
            said = pipe.read()
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        _, status = os.waitpid(pid, 0)
    if not said:
        raise RuntimeError(f"the process that {description} ended with status {status}")
    found: T
    found, error = pickle.loads(said)
    if error is not None:
        raise error
    return found


def _child_main(fn: Callable[[], object], parent_pid: int, write_fd: int) -> NoReturn:
    try:
        die_with_parent(parent_pid)
        try:
            said = pickle.dumps((fn(), None))
        except ElasticError as error:
            said = pickle.dumps((None, error))
        except BaseException:
            said = pickle.dumps((None, RuntimeError(traceback.format_exc())))
        with os.fdopen(write_fd, "wb") as pipe:
            pipe.write(said)
    finally:
        os._exit(0)
