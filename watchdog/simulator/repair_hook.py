"""The repair hook of simulated GPUs, in place of `elastic-gpu-repair.socket`."""

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from watchdog.repair_client import DONE, SIMULATED_SOCKET_NAME
from watchdog.simulator import Simulator, SimulatorError


def serve_repairs(simulator: Simulator, runtime_dir: Path, seconds: float, out: Callable[[str], object]) -> None:
    (path := runtime_dir / SIMULATED_SOCKET_NAME).unlink(missing_ok=True)
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        out(f"waiting for requests at {path}")
        while True:
            with suppress(ConnectionError), listener.accept()[0] as connection, connection.makefile("rw") as stream:
                action, _, gpu = stream.readline().strip().partition(" ")
                try:
                    if action != "reset":
                        raise SimulatorError("expected `reset UUID`")
                    simulator.reset(gpu, seconds)
                    result = DONE
                except SimulatorError as error:
                    result = str(error)
                out(f"{action} {gpu}: {result}")
                print(result, file=stream)
