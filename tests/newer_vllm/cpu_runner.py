"""In place of `elastic_daemon/rank/worker/runner_v1/cpu.py` with a vLLM that has model runner V2 alone."""

from __future__ import annotations

from vllm.v1.worker.cpu.model_runner import CPUModelRunner

from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2


class ElasticCPUModelRunner(ElasticRunnerV2, CPUModelRunner):
    pass
