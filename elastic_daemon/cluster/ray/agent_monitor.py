"""The parent process of an agent on a Ray node. It publishes the agent's liveness and exit status.

The agent must outlive its actor, which Ray kills when its head fails or a node runs low on memory, even though the
ranks are healthy. The node's next actor adopts the agent. Ray also kills an actor's children, so this process forks
and detaches immediately.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from elastic_daemon.cluster.ray.agent_dir import AgentDir
from watchdog.system.linux import die_with_parent


def run_agent(command: Sequence[str], agent_dir: AgentDir) -> int:
    """Run the agent and return its exit status."""
    setup = partial(die_with_parent, os.getpid())
    agent = subprocess.Popen(command, preexec_fn=setup)  # noqa: PLW1509 (this process has one thread)
    agent_dir.set_agent(agent.pid)
    return agent.wait()


def reset_priorities() -> None:
    """Undo the niceness and OOM score that Ray gives actors, which ranks would inherit."""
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
    """Arguments: `DIRECTORY COMMAND...`. Return 1 if another monitor is running."""
    agent_dir, command = AgentDir(Path(sys.argv[1])), sys.argv[2:]
    if not agent_dir.try_lock():
        return 1
    if os.fork():
        os._exit(0)  # the child keeps the lock
    agent_dir.clear_exit_status()
    reset_priorities()
    status = run_agent(command, agent_dir)
    agent_dir.key_path.unlink(missing_ok=True)
    agent_dir.set_exit_status(status)
    if (actor := agent_dir.actor) is None or not actor.is_alive:
        agent_dir.remove()
    return 0


if __name__ == "__main__":
    sys.exit(main())
