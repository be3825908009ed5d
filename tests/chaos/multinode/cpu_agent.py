"""Run an agent whose ranks compute on CPU although its head has `--device cuda`."""

import runpy
from dataclasses import replace

from elastic_daemon.cluster.agent import Agent
from elastic_daemon.settings.schema import Device

if __name__ == "__main__":
    join = Agent._join
    Agent._join = lambda self, head: join(self, replace(head, configure=replace(head.configure, device=Device.CPU)))
    runpy.run_module("elastic_daemon.cli", run_name="__main__")
