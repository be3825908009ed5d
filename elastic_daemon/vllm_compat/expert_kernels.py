"""Kernels of experts that exchange tokens between ranks by themselves, through memory that all of them share.

No rank could leave such an exchange after a loss. The daemon lets vLLM choose other kernels, and exchanges tokens
between them. Neither does it take kernels that need such an exchange before them.
"""

from __future__ import annotations

from argparse import Namespace
from typing import Final

import structlog
from vllm.config.kernel import MEGA_MOE_BACKENDS

log = structlog.get_logger(__name__)

EXCHANGING: Final = MEGA_MOE_BACKENDS | {"aiter_mega_moe"}
CHOSEN_BY_VLLM: Final = "auto"
NO_WAY_OUT: Final = "these kernels exchange tokens by themselves, and could not leave that after a loss"
BATCHED, PLAIN = "batched_triton", "triton"
NOT_BATCHED: Final = "these kernels take tokens in a batch for each expert, and the daemon does not exchange them so"


def settle(args: Namespace) -> None:
    """Before vLLM makes its configuration."""
    args.moe_backend = _apart("--moe-backend", args.moe_backend)
    args.kernel_config.moe_backend = _apart("--kernel-config moe_backend", args.kernel_config.moe_backend)
    if getattr(args.kernel_config, "monokernel", False):  # since vLLM 0.35
        args.kernel_config.monokernel = False
        log.warning("flag_replaced", flag="--kernel-config monokernel", instead=False, reason=NO_WAY_OUT)
    if isinstance(drafting := args.speculative_config, dict) and drafting.get("moe_backend"):
        flag = "--speculative-config moe_backend"
        args.speculative_config = drafting | {"moe_backend": _apart(flag, drafting["moe_backend"])}


def _apart(flag: str, backend: str) -> str:
    if backend == BATCHED:
        log.warning("flag_replaced", flag=f"{flag} {backend}", instead=PLAIN, reason=NOT_BATCHED)
        return PLAIN
    if backend not in EXCHANGING:
        return backend
    log.warning("flag_replaced", flag=f"{flag} {backend}", instead=CHOSEN_BY_VLLM, reason=NO_WAY_OUT)
    return CHOSEN_BY_VLLM
