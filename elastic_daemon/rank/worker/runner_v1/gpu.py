"""Model runner V1 on GPUs."""

from typing import Any

from vllm.v1.worker.gpu_model_runner import GPUModelRunner

from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.worker.runner_v1.base import ElasticRunnerV1


class ElasticGPUModelRunner(ElasticRunnerV1, GPUModelRunner):
    def load_model(self, load_dummy_weights: bool = False, **_: Any) -> None:
        with self.jit_warmup_registry.activate():
            model = self.load_elastic_model()
        with override_attrs(self.parallel_config, enable_eplb=False):  # ElasticEplbState replaces vLLM's EPLB
            super().load_model(model=model)
        self.init_expert_state()

    def _sample(self, *args: Any, **kwargs: Any) -> Any:
        """Keep ids from NaN logits in the vocabulary, because an already queued step looks them up. -1 is no token."""
        sampled = super()._sample(*args, **kwargs)
        sampled.sampled_token_ids.clamp_(-1, self.input_batch.vocab_size - 1)
        return sampled

    def set_kv_block_zeroer(self, zeroer: Any) -> None:
        self._kv_block_zeroer = zeroer
