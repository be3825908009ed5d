"""Replays requests with every feature after every token. Arguments: MODEL SCRATCH_DIR [DRAFT_TOKENS].

It combines vLLM's input and output processing, an engine core, and the front end's replay logic in one process, so that
thousands of replays take seconds. It prints one JSON object with the output of each feature: undisturbed, replayed at
each position, and with every step aborted once.

With DRAFT_TOKENS, the model is its own draft model. Only greedy features run, in a batch with two sampled ones, and
they are replayed after each step.
"""

import itertools
import json
import re
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from vllm.sampling_params import RepetitionDetectionParams, RequestOutputKind, SamplingParams, StructuredOutputsParams
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.engine.llm_engine import LLMEngine

from elastic_daemon.frontend.engine.failover_client import _build_attempt
from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from elastic_daemon.vllm_compat.requests.resume_request import restore_output_tokens, strip_prefill_results

CONTEXT = 256
TOKENS = 24
REASONING = {"reasoning_start_str": "q", "reasoning_end_str": "enough"}
FLAGS = ("--dtype", "float32", "--max-model-len", str(CONTEXT), "--max-num-seqs", "256",
         "--kv-cache-memory-bytes", str(256 << 20), "--no-async-scheduling",
         "--reasoning-config", json.dumps(REASONING))  # fmt: skip

UNCERTAIN_PROMPT = "the tokens of this one are drawn: "
PREDICTABLE_PROMPT = "0 1 2 3 4 5 6 7 "
SAMPLED = {"temperature": 1.0, "seed": 5}

EURO = (73, 74, 75, 76, 77)
"""The bytes of é and €, each a token."""

NAMED = (42, 3, 47)

FEATURES: dict[str, dict[str, Any]] = {
    "greedy": {},
    "end_of_sequence": {**SAMPLED, "ignore_eos": False},
    "letters_of_many_bytes": {**SAMPLED, "allowed_token_ids": [*EURO, 40], "logit_bias": {73: 1.0, 74: 1.0}},
    "stop_of_many_bytes": {**SAMPLED, "seed": 8, "allowed_token_ids": [*EURO[:2], 40], "stop": ["é"]},
    "seed": SAMPLED,
    "top_p": {**SAMPLED, "top_p": 0.9},
    "top_k": {**SAMPLED, "top_k": 5},
    "min_p": {**SAMPLED, "min_p": 0.05},
    "presence_penalty": {"presence_penalty": 1.5},
    "frequency_penalty": {"frequency_penalty": 1.0},
    "repetition_penalty": {"repetition_penalty": 1.5},
    "logit_bias": {**SAMPLED, "logit_bias": {42: 3.0, 50: -100.0}},
    "bad_words": {**SAMPLED, "bad_words": ["e", "ab", "1 2"]},
    "allowed_token_ids": {**SAMPLED, "allowed_token_ids": [42, 43, 44, 45, 3]},
    "min_tokens": {**SAMPLED, "min_tokens": 12, "stop_token_ids": list(range(3, 40))},
    "stop_token_ids": {**SAMPLED, "seed": 9, "stop_token_ids": [58]},
    "context_limit": {"prompt": "7 " * ((CONTEXT - 12) // 2), "max_tokens": None},
    "stop": {"stop": ["66476"], "prompt": PREDICTABLE_PROMPT},
    "stop_included": {"stop": ["66476"], "include_stop_str_in_output": True, "prompt": PREDICTABLE_PROMPT},
    "stop_never": {"stop": ["664760"], "prompt": PREDICTABLE_PROMPT},
    "logprobs": {**SAMPLED, "logprobs": 3},
    "logprob_token_ids": {"logprob_token_ids": list(NAMED)},
    "logprobs_of_many": {"logprobs": 20},
    "logprobs_flat": {"logprobs": 2, "flat_logprobs": True},
    "prompt_logprobs": {"prompt_logprobs": 2, "logprobs": 1},
    "in_intervals": {"stream_interval": 5},
    "n": {**SAMPLED, "n": 3},
    "json": {"structured_outputs": {"json": {"type": "array", "items": {"type": "integer"}, "minItems": 9}}},
    "regex": {"structured_outputs": {"regex": "([0-9]{3};){40}"}},
    "choice": {"structured_outputs": {"choice": ["abcabdabcabd", "abcdabdab"]}},
    "grammar": {"structured_outputs": {"grammar": 'root ::= ("ab" | "cd" root) "."'}},
    "regex_drawn": {**SAMPLED, "structured_outputs": {"regex": "([a-z]{2}[0-9]){40}"}, "presence_penalty": 0.5},
    "special_tokens": {**SAMPLED, "skip_special_tokens": False, "allowed_token_ids": [0, 2, 40, 41]},
    "final_only": {**SAMPLED, "output_kind": RequestOutputKind.FINAL_ONLY, "logprobs": 1},
    "repetition_detection": {
        "prompt": PREDICTABLE_PROMPT,
        "repetition_detection": {"max_pattern_size": 9, "min_count": 2},
    },
    "thinking_token_budget": {
        "prompt": f"{REASONING['reasoning_start_str']}{PREDICTABLE_PROMPT}",
        "thinking_token_budget": 20,
    },
}
"""The differences from a greedy request of TOKENS tokens. `prompt` overrides the prompt."""

GREEDY_FEATURES = tuple(name for name, fields in FEATURES.items() if "seed" not in fields)


def params(feature: str) -> tuple[str, SamplingParams]:
    fields = {"temperature": 0.0, "max_tokens": TOKENS, "ignore_eos": True, "output_kind": RequestOutputKind.DELTA}
    fields |= FEATURES[feature]
    prompt = fields.pop("prompt", UNCERTAIN_PROMPT)
    if value := fields.get("structured_outputs"):
        fields["structured_outputs"] = StructuredOutputsParams(**value)
    if value := fields.get("repetition_detection"):
        fields["repetition_detection"] = RepetitionDetectionParams(**value)
    return prompt, SamplingParams(**fields)


class CutClient:
    """An engine client that replays a request as if its rank had died, whenever `cut(request_id, tokens)` is true."""

    def __init__(self, client: Any, cut: Callable[[str, int], bool]) -> None:
        self._client, self._core = client, client.engine_core
        self._cut = cut
        self._ledger: Ledger[EngineCoreRequest] = Ledger()
        self._ranks = itertools.count()
        self.abort_each_step = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def add_request(self, request: EngineCoreRequest) -> None:
        self._ledger.admit(request.request_id, request, next(self._ranks))
        self._send(request)

    def _send(self, request: EngineCoreRequest) -> None:
        request.cache_salt = str(next(self._ranks))  # like another rank, which would have no cached prefix
        admitted, wave = self._core.preprocess_add_request(request)
        restore_output_tokens(admitted)
        self._core.add_request(admitted, wave)

    def abort_requests(self, request_ids: list[str]) -> None:
        owned = [entry.attempt_id for entry in map(self._ledger.remove, request_ids) if entry is not None]
        self._client.abort_requests(owned)

    def get_output(self) -> EngineCoreOutputs:
        if self.abort_each_step:
            self._abort_step()
        outputs: EngineCoreOutputs = self._client.get_output()
        for output in outputs.outputs:
            owner = self._ledger.get(output.request_id.partition("~")[0]).owner
            entry = self._ledger.record_tokens(output.request_id, owner, output.new_token_ids, output.finished)
            assert entry is not None
            if len(entry.output_token_ids) > len(output.new_token_ids):
                strip_prefill_results(output)
            output.request_id = request_id = entry.request_id
            if not output.finished and output.new_token_ids and self._cut(request_id, len(entry.output_token_ids)):
                self._client.abort_requests([entry.attempt_id])
                self._ledger.orphan_requests({owner})
                self._send(_build_attempt(self._ledger.start_attempt(request_id, next(self._ranks))))
        return outputs

    def _abort_step(self) -> None:
        """Run a step and abort it just before its output is used. The requests stay on their rank."""
        core = self._core
        if not core.scheduler.has_requests():
            return
        step = core.scheduler.schedule()
        if core.model_executor.execute_model(step) is None:
            core.model_executor.sample_tokens(core.scheduler.get_grammar_bitmask(step))
        if core.batch_queue is not None:
            core.batch_queue.clear()
        get_driver_worker(core.model_executor).leave_group()
        core.scheduler.roll_back_steps()


def with_byte_tokens(model: Path, target: Path) -> Path:
    """Copy the model with a byte-level tokenizer, whose tokens can be parts of characters as in published models."""
    shutil.copytree(model, target)
    tokenizer = json.loads((target / "tokenizer.json").read_text())
    vocab = tokenizer["model"]["vocab"]
    letters = {word.translate({32: 0x120, 10: 0x10A}): number for word, number in vocab.items()}
    parts = dict(zip((chr(0xC3), chr(0xA9), chr(0xE2), chr(0x124), chr(0xAC)), EURO, strict=True))
    tokenizer["model"]["vocab"] = letters | parts
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": False}
    tokenizer["pre_tokenizer"] = tokenizer["decoder"] = level
    (target / "tokenizer.json").write_text(json.dumps(tokenizer))
    return target


def run(engine: LLMEngine, names: Iterable[str]) -> dict[str, dict[int, list[Any]]]:
    """Return the chunks of each choice of each request. A name is a feature, optionally followed by `#POSITION`."""
    for name in names:
        prompt, value = params(name.partition("#")[0])
        engine.add_request(name, prompt, value)
    chunks: dict[str, dict[int, list[Any]]] = defaultdict(lambda: defaultdict(list))
    while engine.has_unfinished_requests():
        for output in engine.step():
            about_prompt = [len(output.prompt_token_ids or ()), _scores(output.prompt_logprobs)]
            for choice in output.outputs:
                tokens = [
                    choice.text,
                    list(choice.token_ids),
                    _scores(choice.logprobs),
                    choice.finish_reason,
                    choice.stop_reason,
                ]
                chunks[output.request_id][choice.index].append([*tokens, *about_prompt])
    return chunks


def _scores(logprobs: Any) -> Any:
    """Return [token, rank, logprob] lists by position."""
    if logprobs is None:
        return None
    return [
        None if position is None else [[token, entry.rank, entry.logprob] for token, entry in position.items()]
        for position in logprobs
    ]


def main(model: str, scratch_dir: str, drafts: str = "0") -> None:
    model = str(with_byte_tokens(Path(model), Path(scratch_dir, "model")))
    drafting = {"method": "draft_model", "model": model, "num_speculative_tokens": int(drafts)}
    spec_flags = ["--speculative-config", json.dumps(drafting)] if int(drafts) else []
    features = (*GREEDY_FEATURES, "top_p", "top_k") if int(drafts) else tuple(FEATURES)
    deployment = build_deployment(["--model", model, *FLAGS, *spec_flags], 1, 0, "cpu")
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch_dir))
    engine = LLMEngine(config, LocalExecutor, log_stats=False)

    def cut(request_id: str, tokens: int) -> bool:
        at = re.search(r"#(\d+|each)", request_id)
        return at is not None and at[1] in (str(tokens), "each")

    client = CutClient(engine.engine_core, cut)
    engine.engine_core = client
    result: dict[str, Any] = {"undisturbed": run(engine, features)}
    cuts = ("each",) if int(drafts) else (*range(1, TOKENS), "each")
    names = (f"{feature}#{at}" for feature in features for at in cuts)
    result["moved"] = run(engine, names)
    client.abort_each_step = True
    result["aborted"] = run(engine, features)
    print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
