"""Some of vLLM's ways to exchange tokens come with small steps. The daemon has its own way, and keeps the steps.

Commands with such a backend are mostly for many GPUs, and say nothing of `--max-num-batched-tokens`. With the usual
default their expert kernels would take 32 times the scratch memory: 30 GB of each GPU for DeepSeek-V3 on 16.
"""

from __future__ import annotations

from argparse import Namespace
from types import SimpleNamespace
from typing import Any

from vllm.config import ParallelConfig, SchedulerConfig
from vllm.engine.arg_utils import AsyncEngineArgs


class _SmallSteps(AsyncEngineArgs):
    def get_batch_defaults(self, world_size: int) -> tuple[dict[Any, int], dict[Any, int]]:
        usual, requests = super().get_batch_defaults(world_size)
        tokens = max(SchedulerConfig.DEFAULT_MAX_NUM_BATCHED_TOKENS_FOR_BATCHED_DP, self.max_num_seqs or 0)
        return dict.fromkeys(usual, tokens), requests


def engine_arguments(args: Namespace, ranks: int) -> type[AsyncEngineArgs]:
    """What makes a configuration of these flags. `args` still has the backend that was given."""
    asked = SimpleNamespace(all2all_backend=args.all2all_backend, enable_expert_parallel=True, data_parallel_size=ranks)
    return _SmallSteps if ParallelConfig.use_batched_dp_moe.fget(asked) else AsyncEngineArgs
