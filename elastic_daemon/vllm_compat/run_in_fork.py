"""Run a function in a fork, so that it leaves no threads or CUDA context in the zygote."""

import os
import pickle
import signal
import traceback
from collections.abc import Callable
from functools import partial

from elastic_daemon.errors import ElasticError
from elastic_daemon.node.processes.exit_status import describe_returncode
from elastic_daemon.node.processes.fork import fork
from watchdog.system.linux import wait_readable

POLL_INTERVAL_S = 1.0


def run_in_fork[T](fn: Callable[[], T], description: str, on_poll: Callable[[], None] = lambda: None) -> T:
    """Return the result of `fn`. An ElasticError from it is re-raised, and any other error becomes a RuntimeError.

    `description` completes "the process that ..." in errors. `on_poll` runs every second, and kills the fork by
    raising.
    """
    reader, writer = os.pipe()
    process = fork(None, partial(_reply_with_result, fn, writer))
    os.close(writer)
    try:
        with os.fdopen(reader, "rb") as pipe:
            while not wait_readable(pipe, POLL_INTERVAL_S):
                on_poll()
            reply = pipe.read()
    except BaseException:
        process.send_signal(signal.SIGKILL)
        raise
    finally:
        returncode = process.wait()
    if not reply:
        raise RuntimeError(f"the process that {description} ended: {describe_returncode(returncode)}")
    result: T
    result, error = pickle.loads(reply)
    if error is not None:
        raise error
    return result


def _reply_with_result(fn: Callable[[], object], write_fd: int) -> None:
    try:
        reply = pickle.dumps((fn(), None))
    except ElasticError as error:
        reply = pickle.dumps((None, error))
    except BaseException:
        reply = pickle.dumps((None, RuntimeError(traceback.format_exc())))
    with os.fdopen(write_fd, "wb") as pipe:
        pipe.write(reply)
