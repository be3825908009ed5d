"""Generate reference tokens with stock vLLM on a single rank, without expert parallelism."""

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support import fork_server


def stock_tokens(model: Path, prompts: Sequence[str], tokens: int, batch: int = 64) -> list[list[int]]:
    """Return the greedy token ids for each prompt, computed in a fork of the fork server."""
    return fork_server.run_for_json(__name__, str(model), json.dumps(prompts), str(tokens), str(batch), timeout_s=200)


def main(model: str, prompts: str, tokens: str, batch: str) -> None:
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    from vllm import LLM, SamplingParams

    options = {"dtype": "float32", "enforce_eager": True, "kv_cache_memory_bytes": 64 << 20, "max_num_seqs": int(batch)}
    no_kernel = {"custom_ops": ["-rotary_embedding"]}  # this kernel rotates MLA heads by the wrong positions
    llm = LLM(model=model, disable_log_stats=True, compilation_config=no_kernel, attention_backend="CPU_MLA", **options)
    params = SamplingParams(temperature=0, max_tokens=int(tokens), ignore_eos=True)
    outputs = llm.generate(json.loads(prompts), params, use_tqdm=False)
    print(json.dumps([list(output.outputs[0].token_ids) for output in outputs]))


if __name__ == "__main__":
    main(*sys.argv[1:])
