"""Every private vLLM symbol that the daemon relies on. docs/contributing.md describes how to add a vLLM version."""

from collections.abc import Iterator

from elastic_daemon.patches import CATALOG
from tests.contract.vllm_symbols.adapters import ADAPTERS
from tests.contract.vllm_symbols.communication import COMMUNICATION
from tests.contract.vllm_symbols.drafting import DRAFTING
from tests.contract.vllm_symbols.engine_client import ENGINE_CLIENT
from tests.contract.vllm_symbols.engine_core import ENGINE_CORE
from tests.contract.vllm_symbols.experts import EXPERTS
from tests.contract.vllm_symbols.load_balancing import LOAD_BALANCING
from tests.contract.vllm_symbols.model_hub import MODEL_HUB
from tests.contract.vllm_symbols.model_runner import MODEL_RUNNER
from tests.contract.vllm_symbols.offloading import OFFLOADING
from tests.contract.vllm_symbols.quantization import QUANTIZATION
from tests.contract.vllm_symbols.relied_on import ReliedOn, until_0_32
from tests.contract.vllm_symbols.remote_blocks import REMOTE_BLOCKS
from tests.contract.vllm_symbols.runner_v1 import RUNNER_V1
from tests.contract.vllm_symbols.scheduler import SCHEDULER
from tests.contract.vllm_symbols.server import SERVER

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
"""For all versions. tests/contract/test_vllm_symbols.py checks the installed one, and scripts/vllm_symbols.py any
other."""


def _patch_targets() -> Iterator[ReliedOn]:
    for patch in CATALOG.values():
        since, until = (version and f"{version}.0" for version in (patch.since, patch.until))
        for target in patch.targets:
            symbol, _, instance_attribute = target.replace(":", ".").partition("().")
            symbol = symbol.removesuffix(".__class__").removesuffix(".__getattribute__")  # every class has these
            attributes = (instance_attribute,) if instance_attribute else ()
            yield ReliedOn(symbol, f"patch {patch.id}", attributes=attributes, since=since, until=until)


PATCH_TARGETS = tuple(_patch_targets())
"""The targets in the patch catalog. scripts/vllm_symbols.py checks them together with `RELIED_ON`."""

__all__ = ["PATCH_TARGETS", "RELIED_ON", "ReliedOn"]
