"""What stock vLLM answers, as JSON: `python -m tests.e2e.stock_tokens MODEL PROMPTS TOKENS BATCH`."""

from __future__ import annotations

import json
import os
import sys


def main(model: str, prompts: str, tokens: str, batch: str) -> None:
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    from vllm import LLM, SamplingParams

    options = {"dtype": "float32", "enforce_eager": True, "kv_cache_memory_bytes": 64 << 20, "max_num_seqs": int(batch)}
    right = {"custom_ops": ["-rotary_embedding"]}  # its kernel turns heads of latent attention by wrong positions
    llm = LLM(model=model, disable_log_stats=True, compilation_config=right, attention_backend="CPU_MLA", **options)
    params = SamplingParams(temperature=0, max_tokens=int(tokens), ignore_eos=True)
    answers = llm.generate(json.loads(prompts), params, use_tqdm=False)
    print(json.dumps([list(answer.outputs[0].token_ids) for answer in answers]))


if __name__ == "__main__":
    main(*sys.argv[1:])
