"""Model runner V1 on CPU."""

import torch
from vllm.config import VllmConfig
from vllm.v1.worker.cpu_model_runner import CPUModelRunner

from elastic_daemon.rank.worker.runner_v1.base import ElasticRunnerV1
from elastic_daemon.rank.worker.runner_v1.replacements import fix_cpu_rejection_sampler


class ElasticCPUModelRunner(ElasticRunnerV1, CPUModelRunner):
    def __init__(self, config: VllmConfig, device: torch.device) -> None:
        fix_cpu_rejection_sampler()
        super().__init__(config, device)

    def load_model(self, load_dummy_weights: bool = False) -> None:
        self.model = self.load_elastic_model()
        if self.lora_config is not None:
            self.model = self.load_lora_model(self.model, self.vllm_config, self.device)
        if hasattr(self, "drafter"):
            self.drafter.load_model(self.model)
        self._setup_eagle3_aux_hidden_state_outputs()
        self.init_expert_state()
