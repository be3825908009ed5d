"""A simulated NVIDIA driver: a real `libnvidia-ml.so.1` that unmodified `pynvml` loads, and the state of its GPUs.

    create(runtime_dir, gpus=4)                          # in the daemon: one simulated GPU per CPU rank
    Popen(command, env={**os.environ, **driver_environment(runtime_dir)})  # a child that calls NVML
    Simulator.open(runtime_dir).xid("GPU-…", 79)         # in any process: a fault that all such children see

This package never loads that library into the calling process, because vLLM would then detect a CUDA platform.
`native/state.h` defines the state file and the driver's response to each fault.
"""

from watchdog.simulator.library import SimulatorError, build_libraries
from watchdog.simulator.records import GpuState, Throttle
from watchdog.simulator.simulator import UNKNOWN_ERROR, Simulator, create, driver_environment

__all__ = [
    "UNKNOWN_ERROR",
    "GpuState",
    "Simulator",
    "SimulatorError",
    "Throttle",
    "build_libraries",
    "create",
    "driver_environment",
]
