"""How model runner V1's sampler uses the generator of a seeded request."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from vllm.sampling_params import SamplingParams
from vllm.v1.sample.ops.topk_topp_sampler import TopKTopPSampler
from vllm.v1.worker.cpu_model_runner import CPUModelRunner
from vllm.v1.worker.gpu_input_batch import InputBatch

from elastic_daemon.rank.worker.runner_v1 import seeds
from elastic_daemon.rank.worker.runner_v1.cpu import ElasticCPUModelRunner
from elastic_daemon.rank.worker.runner_v1.replacements import ResumableRequestState
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params

pytestmark = pytest.mark.contract

VOCABULARY = 71


def generator(seed: int = 5) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


@pytest.mark.parametrize("fp64_noise", [False, True])
@pytest.mark.parametrize("tokens", [0, 1, 37])
def test_advance_generator_matches_the_sampler(tokens: int, fp64_noise: bool) -> None:
    sampler, drawn, advanced = TopKTopPSampler(use_fp64_gumbel=fp64_noise), generator(), generator()
    for number in range(tokens):
        logits = torch.randn(3, VOCABULARY)
        top_p = torch.tensor([1.0, 0.9, 0.5]) if number % 2 else None
        sampler(logits, {1: drawn, 2: generator(7)}, None, top_p)
    seeds.advance_generator(advanced, tokens, VOCABULARY, fp64_noise)
    assert torch.equal(drawn.get_state(), advanced.get_state())


def test_cpu_generators_cannot_be_rewound() -> None:
    """vLLM rewinds them after each prefill chunk, which `ElasticCPUModelRunner.sample_tokens` avoids."""
    with pytest.raises(RuntimeError):
        generator().set_offset(generator().get_offset() - 4)


def test_sampler_shares_the_generators_of_the_batch() -> None:
    """A generator that is removed from the batch is therefore not used."""
    batch = InputBatch(2, 64, 64, torch.device("cpu"), VOCABULARY, [16], [4])
    assert batch.sampling_metadata.generators is batch.generators
    batch.refresh_metadata()
    assert batch.sampling_metadata.generators is batch.generators


class Stock(CPUModelRunner):
    """The relevant parts of vLLM's runner."""

    def _update_states(self, scheduled: Any) -> str:
        for new in scheduled.scheduled_new_reqs:
            fields = {"prompt_token_ids": [1], "mm_features": [], "block_ids": ([0],), "num_computed_tokens": 0}
            seeded = generator(new.params.seed) if new.params.seed is not None else None
            state = ResumableRequestState(
                req_id=new.req_id, sampling_params=new.params, generator=seeded, output_token_ids=[], **fields
            )
            self.requests[new.req_id] = state  # type: ignore[attr-defined]
        return "corrections"

    def sample_tokens(self, grammar_output: Any) -> list[int]:
        if grammar_output is not None:
            raise RuntimeError(grammar_output)
        return sorted(self.input_batch.generators)  # type: ignore[attr-defined]


class Runner(ElasticCPUModelRunner, Stock):
    def __init__(self) -> None:
        self.requests, self.execute_model_state = {}, None
        self.vllm_config = SimpleNamespace(lora_config=None)
        self.model_config = SimpleNamespace(get_vocab_size=lambda: VOCABULARY, use_fp64_gumbel=False)
        self.input_batch = SimpleNamespace(generators={0: generator(0), 2: generator(2), 3: generator(3)}, num_reqs=4)
        self.discard_request_mask = SimpleNamespace(np=np.array([False, True, True, False, True, True]))

    def admit(self, name: str, params: SamplingParams) -> Any:
        new = [SimpleNamespace(req_id=name, params=params)]
        scheduled = SimpleNamespace(scheduled_new_reqs=new, new_block_ids_to_zero=None)
        assert self._update_states(scheduled) == "corrections"
        return self.requests[name]


def test_resumed_request_gets_an_advanced_generator() -> None:
    runner = Runner()
    state = runner.admit("resumed", make_resume_params(SamplingParams(seed=5), [7, 8, 9]))
    advanced = generator()
    torch.randint(0, 2**31, (3,), generator=advanced)
    assert torch.equal(state.generator.get_state(), advanced.get_state())
    fresh = runner.admit("fresh", SamplingParams(seed=5))
    assert torch.equal(fresh.generator.get_state(), generator().get_state())
    assert runner.admit("unseeded", make_resume_params(SamplingParams(), [7])).generator is None


def test_discarded_tokens_do_not_use_generators() -> None:
    runner = Runner()
    assert runner.sample_tokens(None) == [0, 3]
    assert sorted(runner.input_batch.generators) == [0, 2, 3]
    with pytest.raises(RuntimeError, match="broken"):
        runner.sample_tokens("broken")
    assert sorted(runner.input_batch.generators) == [0, 2, 3]
