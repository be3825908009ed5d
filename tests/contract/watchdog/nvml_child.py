"""A child process that calls the real pynvml on request. This file is also the child's program.

Each request is one line with Python source as a JSON string, and each response is ["value", v] or ["error", NVML code].
In the source, `n` is pynvml and `gpu(i)` returns a handle. Names persist between requests.
"""

import json
import os
import select
import subprocess
import sys
import time
from typing import Any, Self

WAIT_S = 10.0

RELEASE_S = 0.3
"""A call that has not returned after this time counts as hung."""

# Functions for the child.
FABRIC = """
def fabric(device, kind):
    info = kind()
    n.nvmlDeviceGetGpuFabricInfoV(device, n.byref(info))
    return [info.state, info.status, info.cliqueId, info.healthMask, getattr(info, "healthSummary", None)]
"""

LISTEN = """
def listen(*indices, types=n.nvmlEventTypeXidCriticalError):
    events = n.nvmlEventSetCreate()
    for index in indices:
        n.nvmlDeviceRegisterEvents(gpu(index), types, events)
    return events

def wait(events, timeout_ms=5000):
    data = n.nvmlEventSetWait_v2(events, timeout_ms)
    return [n.nvmlDeviceGetIndex(data.device), data.eventType, data.eventData]

def drain(events):
    xids = []
    try:
        while True:
            xids.append(wait(events, 0)[2])
    except n.NVMLError_Timeout:
        return xids
"""


class NvmlError(Exception):
    """An NVML error that pynvml raised in the child."""

    def __init__(self, code: int) -> None:
        super().__init__(f"NVML error {code}")
        self.code = code


class NvmlChild:
    def __init__(self, environment: dict[str, str], *, start: bool = True) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-S", __file__, *(path for path in sys.path if path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **environment},
        )
        self._unread = b""
        if start:
            self("n.nvmlInit()")

    def __call__(self, source: str, wait_s: float = WAIT_S) -> Any:
        """Return the value of an expression, or None for statements. May raise NvmlError or TimeoutError."""
        self.send(source)
        return self.answer(wait_s)

    def send(self, source: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(source).encode() + b"\n")
        self.process.stdin.flush()

    def answer(self, wait_s: float = WAIT_S) -> Any:
        assert self.process.stdout is not None
        deadline = time.monotonic() + wait_s
        while b"\n" not in self._unread:
            if not select.select([self.process.stdout], [], [], max(deadline - time.monotonic(), 0))[0]:
                raise TimeoutError(f"pid {self.process.pid} did not respond within {wait_s} s")
            chunk = os.read(self.process.stdout.fileno(), 65536)
            if not chunk:
                raise AssertionError(f"the child exited with status {self.process.wait(WAIT_S)}")
            self._unread += chunk
        line, _, self._unread = self._unread.partition(b"\n")
        kind, value = json.loads(line)
        if kind == "error":
            raise NvmlError(value)
        return value

    def restart_nvml(self) -> None:
        self("n.nvmlShutdown(); n.nvmlInit()")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()


def code_of(child: NvmlChild, source: str) -> int:
    """Return the NVML error code that the source raises in the child."""
    try:
        result = child(source)
    except NvmlError as error:
        return error.code
    raise AssertionError(f"{source} raised nothing and returned {result!r}")


def main() -> None:
    sys.path[:] = sys.argv[1:]
    import pynvml

    names: dict[str, Any] = {"n": pynvml, "time": time, "gpu": pynvml.nvmlDeviceGetHandleByIndex}
    for line in sys.stdin:
        source = json.loads(line)
        try:
            try:
                result = ["value", eval(compile(source, "<test>", "eval"), names)]
            except SyntaxError:
                exec(compile(source, "<test>", "exec"), names)
                result = ["value", None]
        except pynvml.NVMLError as error:
            result = ["error", error.value]
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
