"""Requests of every feature, cut after every token: `python -m ... MODEL SCRATCH_DIR [DRAFTS]`.

vLLM's own input and output processing, a rank's engine core with the bundled model, and between them what the front end
does with the requests of a rank that has died. All is in one process, so that thousands of cuts take seconds.

Prints one JSON object: for each feature, what a client gets of an undisturbed request, and what others got, by cut.

With DRAFTS the model drafts so many tokens for itself, features are those for which nothing is drawn at random and
two more that share their steps, and they are cut after each step only.
"""

from __future__ import annotations

import itertools
import json
import re
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from vllm.sampling_params import (
    RepetitionDetectionParams,
    RequestOutputKind,
    SamplingParams,
    StructuredOutputsParams,
)
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.engine.llm_engine import LLMEngine

from elastic_daemon.frontend.engine.client import _build_attempt
from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from elastic_daemon.vllm_compat.resume_request import restore_output_tokens, strip_prefill_results

CONTEXT = 256
TOKENS = 24
THOUGHT = {"reasoning_start_str": "q", "reasoning_end_str": "enough"}
FLAGS = ("--dtype", "float32", "--max-model-len", str(CONTEXT), "--max-num-seqs", "256",
         "--kv-cache-memory-bytes", str(256 << 20), "--no-async-scheduling",
         "--reasoning-config", json.dumps(THOUGHT))  # fmt: skip

UNSURE = "the tokens of this one are drawn: "
SURE = "0 1 2 3 4 5 6 7 "
DRAWN = {"temperature": 1.0, "seed": 5}

EURO = (73, 74, 75, 76, 77)
"""The bytes of é and €, each a token."""

NAMED = (42, 3, 47)

FEATURES: dict[str, dict[str, Any]] = {
    "greedy": {},
    "end_of_sequence": {**DRAWN, "ignore_eos": False},
    "letters_of_many_bytes": {**DRAWN, "allowed_token_ids": [*EURO, 40], "logit_bias": {73: 1.0, 74: 1.0}},
    "stop_of_many_bytes": {**DRAWN, "seed": 8, "allowed_token_ids": [*EURO[:2], 40], "stop": ["é"]},
    "seed": DRAWN,
    "top_p": {**DRAWN, "top_p": 0.9},
    "top_k": {**DRAWN, "top_k": 5},
    "min_p": {**DRAWN, "min_p": 0.05},
    "presence_penalty": {"presence_penalty": 1.5},
    "frequency_penalty": {"frequency_penalty": 1.0},
    "repetition_penalty": {"repetition_penalty": 1.5},
    "logit_bias": {**DRAWN, "logit_bias": {42: 3.0, 50: -100.0}},
    "bad_words": {**DRAWN, "bad_words": ["e", "ab", "1 2"]},
    "allowed_token_ids": {**DRAWN, "allowed_token_ids": [42, 43, 44, 45, 3]},
    "min_tokens": {**DRAWN, "min_tokens": 12, "stop_token_ids": list(range(3, 40))},
    "stop_token_ids": {**DRAWN, "seed": 9, "stop_token_ids": [58]},
    "context_limit": {"prompt": "7 " * ((CONTEXT - 12) // 2), "max_tokens": None},
    "stop": {"stop": ["66476"], "prompt": SURE},
    "stop_included": {"stop": ["66476"], "include_stop_str_in_output": True, "prompt": SURE},
    "stop_never": {"stop": ["664760"], "prompt": SURE},
    "logprobs": {**DRAWN, "logprobs": 3},
    "logprob_token_ids": {"logprob_token_ids": list(NAMED)},
    "logprobs_of_many": {"logprobs": 20},
    "logprobs_flat": {"logprobs": 2, "flat_logprobs": True},
    "prompt_logprobs": {"prompt_logprobs": 2, "logprobs": 1},
    "in_intervals": {"stream_interval": 5},
    "n": {**DRAWN, "n": 3},
    "json": {"structured_outputs": {"json": {"type": "array", "items": {"type": "integer"}, "minItems": 9}}},
    "regex": {"structured_outputs": {"regex": "([0-9]{3};){40}"}},
    "choice": {"structured_outputs": {"choice": ["abcabdabcabd", "abcdabdab"]}},
    "grammar": {"structured_outputs": {"grammar": 'root ::= ("ab" | "cd" root) "."'}},
    "regex_drawn": {**DRAWN, "structured_outputs": {"regex": "([a-z]{2}[0-9]){40}"}, "presence_penalty": 0.5},
    "special_tokens": {**DRAWN, "skip_special_tokens": False, "allowed_token_ids": [0, 2, 40, 41]},
    "final_only": {**DRAWN, "output_kind": RequestOutputKind.FINAL_ONLY, "logprobs": 1},
    "repetition_detection": {"prompt": SURE, "repetition_detection": {"max_pattern_size": 9, "min_count": 2}},
    "thinking_token_budget": {"prompt": f"{THOUGHT['reasoning_start_str']}{SURE}", "thinking_token_budget": 20},
}
"""What differs from a greedy request of TOKENS tokens; `prompt` is one of its own."""

CERTAIN = tuple(name for name, fields in FEATURES.items() if "seed" not in fields)
"""Features of requests for which nothing is drawn at random."""


def params(feature: str) -> tuple[str, SamplingParams]:
    fields = {"temperature": 0.0, "max_tokens": TOKENS, "ignore_eos": True, "output_kind": RequestOutputKind.DELTA}
    fields |= FEATURES[feature]
    prompt = fields.pop("prompt", UNSURE)
    if wanted := fields.get("structured_outputs"):
        fields["structured_outputs"] = StructuredOutputsParams(**wanted)
    if wanted := fields.get("repetition_detection"):
        fields["repetition_detection"] = RepetitionDetectionParams(**wanted)
    return prompt, SamplingParams(**fields)


class CutClient:
    """Between vLLM's processing and one engine core: a request whose rank dies goes on as if elsewhere.

    `cut`: whether the rank of a request dies after so many tokens of it.
    """

    def __init__(self, client: Any, cut: Callable[[str, int], bool]) -> None:
        self._client, self._core = client, client.engine_core
        self._cut = cut
        self._ledger: Ledger[EngineCoreRequest] = Ledger()
        self._ranks = itertools.count()
        self.void_each_step = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def add_request(self, request: EngineCoreRequest) -> None:
        self._ledger.admit(request.request_id, request, next(self._ranks))
        self._send(request)

    def _send(self, request: EngineCoreRequest) -> None:
        request.cache_salt = str(next(self._ranks))  # another rank has nothing of it in its cache
        admitted, wave = self._core.preprocess_add_request(request)
        restore_output_tokens(admitted)
        self._core.add_request(admitted, wave)

    def abort_requests(self, request_ids: list[str]) -> None:
        owned = [entry.attempt_id for entry in map(self._ledger.remove, request_ids) if entry is not None]
        self._client.abort_requests(owned)

    def get_output(self) -> EngineCoreOutputs:
        if self.void_each_step:
            self._void_a_step()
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

    def _void_a_step(self) -> None:
        """Its group ends when all has been computed, before it counts. Requests stay on their rank."""
        core = self._core
        if not core.scheduler.has_requests():
            return
        planned = core.scheduler.schedule()
        if core.model_executor.execute_model(planned) is None:
            core.model_executor.sample_tokens(core.scheduler.get_grammar_bitmask(planned))
        if core.batch_queue is not None:
            core.batch_queue.clear()
        get_driver_worker(core.model_executor).leave_group()
        core.scheduler.roll_back_steps()


def with_byte_tokens(model: Path, target: Path) -> Path:
    """The model with a tokenizer that has tokens for parts of letters, as published ones have."""
    shutil.copytree(model, target)
    tokenizer = json.loads((target / "tokenizer.json").read_text())
    words = tokenizer["model"]["vocab"]
    letters = {word.translate({32: 0x120, 10: 0x10A}): number for word, number in words.items()}
    parts = dict(zip((chr(0xC3), chr(0xA9), chr(0xE2), chr(0x124), chr(0xAC)), EURO, strict=True))
    tokenizer["model"]["vocab"] = letters | parts
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": False}
    tokenizer["pre_tokenizer"] = tokenizer["decoder"] = level
    (target / "tokenizer.json").write_text(json.dumps(tokenizer))
    return target


def run(engine: LLMEngine, names: Iterable[str]) -> dict[str, dict[int, list[Any]]]:
    """What the client of each request gets of each choice, chunk by chunk. A name is a feature, and more behind `#`."""
    for name in names:
        prompt, wanted = params(name.partition("#")[0])
        engine.add_request(name, prompt, wanted)
    seen: dict[str, dict[int, list[Any]]] = defaultdict(lambda: defaultdict(list))
    while engine.has_unfinished_requests():
        for output in engine.step():
            about_prompt = [len(output.prompt_token_ids or ()), _scores(output.prompt_logprobs)]
            for one in output.outputs:
                tokens = [one.text, list(one.token_ids), _scores(one.logprobs), one.finish_reason, one.stop_reason]
                seen[output.request_id][one.index].append([*tokens, *about_prompt])
    return seen


def _scores(logprobs: Any) -> Any:
    """By position: token, rank and logprob."""
    if logprobs is None:
        return None
    return [
        None if one is None else [[token, found.rank, found.logprob] for token, found in one.items()]
        for one in logprobs
    ]


def main(model: str, scratch_dir: str, drafts: str = "0") -> None:
    model = str(with_byte_tokens(Path(model), Path(scratch_dir, "model")))
    drafting = {"method": "draft_model", "model": model, "num_speculative_tokens": int(drafts)}
    more = ["--speculative-config", json.dumps(drafting)] if int(drafts) else []
    features = (*CERTAIN, "top_p", "top_k") if int(drafts) else tuple(FEATURES)
    deployment = build_deployment(["--model", model, *FLAGS, *more], 1, 0, "cpu")
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch_dir))
    engine = LLMEngine(config, LocalExecutor, log_stats=False)

    def cut(request_id: str, tokens: int) -> bool:
        at = re.search(r"#(\d+|each)", request_id)
        return at is not None and at[1] in (str(tokens), "each")

    client = CutClient(engine.engine_core, cut)
    engine.engine_core = client
    found: dict[str, Any] = {"undisturbed": run(engine, features)}
    cuts = ("each",) if int(drafts) else (*range(1, TOKENS), "each")
    names = (f"{feature}#{at}" for feature in features for at in cuts)
    found["moved"] = run(engine, names)
    client.void_each_step = True
    found["void"] = run(engine, features)
    print(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
