"""Build a deployment for each list of flags in argv[1] (JSON), and print the results as JSON.

This runs in its own process because the dry run forks, which is unsafe in a process with threads.
"""

import json
import os
import sys

from elastic_daemon.node.processes.launcher import child_environment

if __name__ == "__main__":
    os.environ.update(child_environment())
    from elastic_daemon.errors import ConfigError, StartError
    from elastic_daemon.frontend.dry_run import dry_run_app
    from elastic_daemon.settings.schema import Settings
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment

    results = []
    for flags in json.loads(sys.argv[1]):
        arguments = Settings(engine_flags=flags).vllm_flags
        try:
            dry_run_app(build_deployment(arguments, 2, 1, "cpu"))
            results.append("ok")
        except ConfigError as error:
            results.append(str(error))
        except StartError as error:
            results.append(f"transient: {error}")
    print(json.dumps(results))
