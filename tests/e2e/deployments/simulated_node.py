"""`elastic-daemon` with `--device cuda` on a simulated driver, up to the moment when a rank would use its GPU.

The command, the supervisor, agents, the watchdog and the zygote are the real ones. Only what needs vLLM's CUDA build or
a Ray cluster is replaced. Start this module through the fork server, so that the zygote inherits the replacements.
"""

import json
import os
import runpy
import signal
import socket
from pathlib import Path

from pydantic import BaseModel
from vllm.platforms import Platform, PlatformEnum, current_platform

from elastic_daemon.cluster.ray import discovery, sidecar
from elastic_daemon.head.master import startup
from elastic_daemon.rank import process
from elastic_daemon.vllm_compat.config import build
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

NODE_VARIABLE = "TESTS_SIMULATED_NODE"


class SimulatedNode(BaseModel):
    name: str
    gpu_bytes: int
    gpus: int
    free_in_ray: tuple[int, ...]
    reports: Path  # each rank writes a file here


def simulate(node: SimulatedNode) -> None:
    class SimulatedPlatform(Platform):
        _enum = PlatformEnum.UNSPECIFIED  # vLLM would otherwise call its CUDA kernels
        device_name = device_type = "cuda"

        @classmethod
        def get_device_total_memory(cls, device_id=0):
            return node.gpu_bytes

        @classmethod
        def get_device_name(cls, device_id=0):
            return "simulated"

        @classmethod
        def support_hybrid_kv_cache(cls):
            return True

    def ask_ray(module, *arguments, purpose):
        if module == discovery.__name__:
            return {"address": "127.0.0.1", "free": len(node.free_in_ray), "total": node.gpus, "largest": node.gpus}
        return list(map(str, node.free_in_ray[: int(arguments[3])]))

    def report_instead_of_loading(config, _request):
        plan = get_rank_plan(config)
        report = {
            "node": node.name,
            "gpu": os.environ["CUDA_VISIBLE_DEVICES"],
            "slots": plan.slots,
            "group_size": len(plan.members),
            "step_tokens": config.scheduler_config.max_num_batched_tokens,
            "context": config.model_config.max_model_len,
        }
        (draft := node.reports / f"{plan.rank}.draft").write_text(json.dumps(report))
        draft.rename(draft.with_suffix(".json"))
        signal.pause()

    current_platform.__class__ = SimulatedPlatform
    build.avoid_cuda_init = lambda: None
    process.run_rank = report_instead_of_loading
    discovery.run_ray_child = sidecar.run_ray_child = ask_ray
    startup.make_ray_sidecar = lambda _: None  # the cluster has no other node
    socket.gethostname = lambda: node.name


if __name__ == "__main__":
    simulate(SimulatedNode.model_validate_json(os.environ[NODE_VARIABLE]))
    runpy.run_module("elastic_daemon.cli", run_name="__main__", alter_sys=True)
