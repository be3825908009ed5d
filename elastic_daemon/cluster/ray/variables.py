"""vLLM's `VLLM_RAY_*` variables that apply to agents on Ray. `settings.environment` refuses the others."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

from elastic_daemon.errors import ConfigError

PACK_STRATEGY: Final = "VLLM_RAY_DP_PACK_STRATEGY"
NODE_IPS: Final = "VLLM_RAY_DP_PLACEMENT_NODE_IPS"
NAMES_TO_COPY: Final = "VLLM_RAY_EXTRA_ENV_VARS_TO_COPY"
PREFIXES_TO_COPY: Final = "VLLM_RAY_EXTRA_ENV_VAR_PREFIXES_TO_COPY"

NODE_SPECIFIC: Final = frozenset({"CUDA_VISIBLE_DEVICES", "LOCAL_RANK", "VLLM_HOST_IP", "VLLM_HOST_PORT"})
"""Variables that are never copied, as in vLLM."""


@dataclass(frozen=True)
class RayVariables:
    fill: bool  # a worker node may have fewer ranks than --ranks-per-host
    node_addresses: frozenset[str]  # of the only worker nodes to use, if there are any
    copied: Mapping[str, str]  # into the agents' environment

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> Self:
        """Raises ConfigError."""
        strategy = environ.get(PACK_STRATEGY) or "strict"
        if strategy not in ("strict", "fill"):
            reason = "a rank cannot span nodes; " if strategy == "span" else ""
            raise ConfigError(f"{PACK_STRATEGY}={strategy} is not supported: {reason}use strict or fill")
        names, prefixes = _split(environ, NAMES_TO_COPY), tuple(_split(environ, PREFIXES_TO_COPY))
        copied = {
            name: environ[name] for name in environ.keys() - NODE_SPECIFIC if name in names or name.startswith(prefixes)
        }
        return cls(strategy == "fill", _split(environ, NODE_IPS), copied)

    def allows(self, address: str) -> bool:
        return not self.node_addresses or address in self.node_addresses


def _split(environ: Mapping[str, str], name: str) -> frozenset[str]:
    return frozenset(filter(None, map(str.strip, environ.get(name, "").split(","))))
