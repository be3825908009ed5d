"""`elastic-watchdog` with shorter delays for tests: isolation ends after 3 s, and the init check runs every 5 s."""

from dataclasses import dataclass

from watchdog import cli
from watchdog.nvml import init_check
from watchdog.nvml.monitor import NvmlPolicy


@dataclass(frozen=True)
class QuickNvmlPolicy(NvmlPolicy):
    settle_s: float = 3.0


if __name__ == "__main__":
    cli.NvmlPolicy = QuickNvmlPolicy  # type: ignore[misc]
    init_check.CHECK_INTERVAL_S, init_check.RETRY_INTERVAL_S = 5.0, 2.0
    cli.main()
