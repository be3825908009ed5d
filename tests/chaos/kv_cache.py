"""Prompts and flags for tests of KV cache offloading and disaggregated prefill."""

import json

from elastic_daemon.cli.drill.load import make_prompts
from scripts.training.data import solve
from tests.e2e.cluster import Stream, bundled_tokenizer

BLOCK_SIZE = 32
"""The smallest that vLLM supports on CPU."""

PROMPT_TOKENS, OUTPUT_TOKENS = 5 * BLOCK_SIZE + 3, 40


def long_tasks(count: int) -> list[Stream]:
    """Return the expected streams of half-solved tasks, whose prompts span several blocks."""
    tokenizer, tasks = bundled_tokenizer(), []
    for task in make_prompts(2 * count):
        if not task.startswith("count"):
            continue
        tokens = tokenizer.encode(f"{task}{' ' if not task.endswith(' ') else ''}{solve(task)}").ids
        output = tokens[PROMPT_TOKENS : PROMPT_TOKENS + OUTPUT_TOKENS]
        prompt = tokenizer.decode(tokens[:PROMPT_TOKENS])
        assert len(output) == OUTPUT_TOKENS
        assert tokenizer.encode(prompt).ids == tokens[:PROMPT_TOKENS]
        tasks.append(Stream(prompt, output, tokenizer.decode(output), OUTPUT_TOKENS, "length"))
    return tasks[:count]


def nixl_flags(role: str, **more: str) -> tuple[str, ...]:
    """Return the flags of a server that uses NixlConnector in this role."""
    threads = {"num_threads": 1}  # more would only compete for the two cores
    transfer = {"kv_connector": "NixlConnector", "kv_role": role, "kv_connector_extra_config": threads, **more}
    return ("--kv-transfer-config", json.dumps(transfer))
