"""Model runner V1 on a GPU."""

from __future__ import annotations

from typing import Any

from vllm.v1.worker.gpu_model_runner import GPUModelRunner

from elastic_daemon.rank.runner_v1.runner import ElasticRunnerV1
from elastic_daemon.vllm_compat.changed import changed


class ElasticGPUModelRunner(ElasticRunnerV1, GPUModelRunner):
    """vLLM's model runner of the first generation, with experts and groups that change."""

    def load_model(self, load_dummy_weights: bool = False, **_: Any) -> None:
        with self.jit_warmup_registry.activate():
            model = self.load_elastic_model()
        with changed(self.parallel_config, enable_eplb=False):  # ours takes the place of vLLM's
            super().load_model(model=model)
        self.balance()

    def clear_blocks_by(self, cleaner: Any) -> None:
        self._kv_block_zeroer = cleaner
