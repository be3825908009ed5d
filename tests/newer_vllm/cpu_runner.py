"""Replaces `elastic_daemon/rank/worker/runner_v1/cpu.py` for a vLLM that has only model runner V2."""

from vllm.v1.worker.cpu.model_runner import CPUModelRunner

from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2


class ElasticCPUModelRunner(ElasticRunnerV2, CPUModelRunner):
    pass
