"""The module name under which a version 0.1.0 Ray actor starts the agent monitor."""

import sys

from elastic_daemon.on_ray.agent_monitor import main

if __name__ == "__main__":
    sys.exit(main())
