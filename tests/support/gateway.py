"""A real gateway that fails its test if it logs an internal error."""

import subprocess
import sys

from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.log_errors import find_logged_errors

KEY = "a-secret-for-the-gateway-tests"


class Gateway(GatewayProcess):
    def __init__(self, directory, *arguments, key=KEY, env=None):
        super().__init__(write_key(directory / "gateway.key", key), *arguments, env=env)

    def reload(self):
        command = sys.executable, "-m", "elastic_daemon.cli", "reload", "--json", "--url", self.url
        return subprocess.run(command, capture_output=True, timeout=60, check=False)

    def __exit__(self, _kind=None, error=None, _trace=None):
        super().__exit__()
        if error is not None:
            error.add_note(f"the gateway's log ends with:\n{self.log[-1000:]}")
        else:
            assert not find_logged_errors(self.log) and "Traceback" not in self.log, self.log
