"""Every symbol of vLLM that is relied on without being public.

docs/contributing.md says how a new version is taken in.
"""

from __future__ import annotations

from elastic_daemon.vllm_compat.symbols.adapters import ADAPTERS
from elastic_daemon.vllm_compat.symbols.communication import COMMUNICATION
from elastic_daemon.vllm_compat.symbols.drafting import DRAFTING
from elastic_daemon.vllm_compat.symbols.engine_client import ENGINE_CLIENT
from elastic_daemon.vllm_compat.symbols.engine_core import ENGINE_CORE
from elastic_daemon.vllm_compat.symbols.experts import EXPERTS
from elastic_daemon.vllm_compat.symbols.load_balancing import LOAD_BALANCING
from elastic_daemon.vllm_compat.symbols.model_hub import MODEL_HUB
from elastic_daemon.vllm_compat.symbols.model_runner import MODEL_RUNNER
from elastic_daemon.vllm_compat.symbols.offloading import OFFLOADING
from elastic_daemon.vllm_compat.symbols.quantization import QUANTIZATION
from elastic_daemon.vllm_compat.symbols.relied_on import ReliedOn, until_0_32
from elastic_daemon.vllm_compat.symbols.remote_blocks import REMOTE_BLOCKS
from elastic_daemon.vllm_compat.symbols.runner_v1 import RUNNER_V1
from elastic_daemon.vllm_compat.symbols.scheduler import SCHEDULER
from elastic_daemon.vllm_compat.symbols.server import SERVER

RELIED_ON: tuple[ReliedOn, ...] = (
    *ENGINE_CORE,
    *ENGINE_CLIENT,
    *SCHEDULER,
    *MODEL_RUNNER,
    *until_0_32(RUNNER_V1),
    *DRAFTING,
    *OFFLOADING,
    *REMOTE_BLOCKS,
    *COMMUNICATION,
    *EXPERTS,
    *QUANTIZATION,
    *LOAD_BALANCING,
    *SERVER,
    *ADAPTERS,
    *MODEL_HUB,
)
"""Of all versions. tests/contract/test_vllm_symbols.py checks those of the version that is installed, and
scripts/vllm_symbols.py those of any other."""

__all__ = ["RELIED_ON", "ReliedOn"]
