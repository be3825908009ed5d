"""Configures a deployment with each of the lists of flags in argv[1], and prints what is said of each. All is JSON.

A process of its own: the last part of it is a fork, which a process with threads should not have.
"""

from __future__ import annotations

import json
import os
import sys

from elastic_daemon.process.launcher import child_environment

if __name__ == "__main__":
    os.environ.update(child_environment())
    from elastic_daemon.errors import ConfigError, StartError
    from elastic_daemon.frontend.dry_run import dry_run_app
    from elastic_daemon.settings.schema import Settings
    from elastic_daemon.vllm_compat.config.build import build_deployment

    answers = []
    for flags in json.loads(sys.argv[1]):
        arguments = Settings(engine_flags=flags).vllm_flags
        try:
            dry_run_app(build_deployment(arguments, 2, 1, "cpu"))
            answers.append("ok")
        except ConfigError as error:
            answers.append(str(error))
        except StartError as error:
            answers.append(f"for now, {error}")
    print(json.dumps(answers))
