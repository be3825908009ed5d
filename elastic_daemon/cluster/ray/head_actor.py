"""The Ray actor that reserves the head node's GPUs for as long as the master process lives.

`serve` runs this module before it starts any rank, to learn which GPUs it may use.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

import ray

from elastic_daemon.cluster.ray.agent_dir import ProcessId
from elastic_daemon.cluster.ray.discovery import join_cluster, print_result
from elastic_daemon.cluster.ray.reservation import Reservation, pin_to_node
from watchdog.system.linux import die_with_parent

NAME_PREFIX: Final = "head-"
POLL_INTERVAL_S: Final = 0.2


class HeadActor:
    def __init__(self, master: ProcessId, resource: str) -> None:
        self._reservation = Reservation(resource)
        self._reservation_thread: threading.Thread | None = None
        threading.Thread(target=_exit_with, args=(master,), daemon=True).start()

    def take(self, count: int, allowed: Sequence[str] | None) -> list[str]:
        return self._reservation.take(count, allowed)

    def keep(self, units: Sequence[str]) -> int:
        """Keep `units` reserved from now on. Return how many of them Ray has given to other jobs."""
        if self._reservation_thread is None:
            self._reservation_thread = threading.Thread(target=self._reservation.keep, args=(units,), daemon=True)
            self._reservation_thread.start()
        return self._reservation.missing


def _exit_with(master: ProcessId) -> None:
    while master.is_alive:
        time.sleep(POLL_INTERVAL_S)
    os._exit(0)


def get_head_actor(master_pid: int, resource: str) -> Any:
    """Return the actor of this daemon, which is created if it does not exist."""
    master = ProcessId.from_pid(master_pid)
    actor_class = ray.remote(num_cpus=0)(HeadActor)
    return actor_class.options(
        name=f"{NAME_PREFIX}{master.pid}-{master.start_ticks}",
        get_if_exists=True,
        lifetime="detached",  # the GPUs stay reserved while the pool restarts
        scheduling_strategy=pin_to_node(ray.get_runtime_context().get_node_id()),
    ).remote(master, resource)


def main() -> None:
    """Arguments: `MASTER_PID HEAD_ADDRESS RESOURCE COUNT ALLOWED_JSON`. Print the reserved units."""
    master_pid, head_address, resource, count, allowed = sys.argv[1:]
    die_with_parent(int(master_pid))
    join_cluster(head_address, lambda reason: print(reason, file=sys.stderr, flush=True))
    actor = get_head_actor(int(master_pid), resource)
    print_result(ray.get(actor.take.remote(int(count), json.loads(allowed))))


if __name__ == "__main__":
    main()
