"""The parent of an agent on a node of Ray. It tells whether the agent lives, and how it has ended.

The agent ends with the daemon, not with its actor: Ray ends actors with its head, and whenever a node is short of
memory, while the ranks are sound. The next actor there takes over.

Ray kills the children of an actor that ends, so this process is none: it leaves its parent at once.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from elastic_daemon.on_ray.agent_dir import AgentDir
from watchdog.system.linux import die_with_parent

RAY_ENV_PREFIXES: Final = ("RAY_", "OMP_NUM_THREADS", "PYTHONBREAKPOINT")
"""What the variables begin with that Ray sets for actors: some are secret, and one would change how ranks compute."""


def run_agent(command: Sequence[str]) -> int:
    """Until the agent has ended. Returns its status."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(RAY_ENV_PREFIXES)}
    environment["PYTHONSAFEPATH"] = "1"  # Ray's working directory may be anything, with modules of our names too
    last_will = partial(die_with_parent, os.getpid())
    return subprocess.call(command, env=environment, preexec_fn=last_will)  # there is one thread


def reset_priorities() -> None:
    """Ray has actors run after all others, and the kernel kill them first: ranks would inherit that."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("0")
    try:
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    except OSError:
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        print(
            f"elastic-agent: ranks run with niceness {niceness}: start Ray with RAY_worker_niceness=0", file=sys.stderr
        )


def main() -> int:
    """`warden FOLDER COMMAND...`. Status 1: there is a warden."""
    lodging, command = AgentDir(Path(sys.argv[1])), sys.argv[2:]
    if not lodging.try_lock():
        return 1
    if os.fork():
        os._exit(0)  # the lock stays with the other one
    lodging.clear_exit_status()
    reset_priorities()
    status = run_agent(command)
    lodging.key_path.unlink(missing_ok=True)
    lodging.set_exit_status(status)
    if (actor := lodging.actor) is None or not actor.is_alive:
        lodging.remove()
    return 0


if __name__ == "__main__":
    sys.exit(main())
