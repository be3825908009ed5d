"""Prepares two console scripts that would fail before they reach any of the daemon's code.

`elastic_daemon_hooks.pth` calls this module when the interpreter starts, and only for these scripts. Replacing the
`vllm` script instead would overwrite a file of vLLM, and a stub distribution named `vllm` would hide the real one from
pip.
"""

import os
import sys

from elastic_daemon.errors import StartError, require_own_watchdog


def prepare_script() -> None:
    match os.path.basename(sys.argv[0]):
        case "elastic-watchdog":
            try:
                require_own_watchdog()
            except StartError as error:
                print(f"elastic-watchdog: {error}", file=sys.stderr, flush=True)
                os._exit(error.exit_code)  # SystemExit is a fatal error while the interpreter starts
        case "vllm":
            from elastic_daemon.vllm_compat.imports.cpu_distribution import alias_cpu_distribution

            if alias_cpu_distribution():
                from elastic_daemon.vllm_compat.imports.optional_packages import hide_broken_packages

                hide_broken_packages()
