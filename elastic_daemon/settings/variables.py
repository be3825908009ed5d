"""Variables that are no settings: those of our own commands, of vLLM's server, and those that only look like ours.

The daemon stands where `vllm serve` stood. A variable that vLLM's server reads, in code that does not run here, means
the same here or is refused. vLLM's other variables reach its engine and its handlers, which run here unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from importlib.util import find_spec

from elastic_daemon.errors import ConfigError

CLIENT_TLS = {"--cacert": "ELASTIC_CACERT", "--cert": "ELASTIC_CERT", "--cert-key": "ELASTIC_CERT_KEY"}
"""TLS of the commands, by flag: each flag wins over its variable."""

OFF = ("", "0", "false", "no", "off")
"""Values, in any case, that switch a variable of vLLM off."""


class Effect(StrEnum):
    SETTING = "setting"
    """It gives a setting of the daemon where nothing else does."""
    REFUSED = "refused"
    """What it switches on does not exist here."""
    MOOT = "moot"
    """What it asks for is so anyway, or concerns nothing that exists here."""
    SHARED = "same"
    """It is read here too, by vLLM's code or by the daemon."""


@dataclass(frozen=True)
class ServerVariable:
    """`note`: why, or what happens instead. `setting`: its name, with Effect.SETTING. `off`: values without effect."""

    name: str
    effect: Effect
    note: str
    setting: str | None = None
    off: tuple[str, ...] = OFF


NO_DEVELOPMENT = "development endpoints can stop or change single ranks behind the daemon's back"
NO_LATE_ADAPTERS = "ranks that start later would not know the adapter: name it with `--lora-modules`"
ONE_GROUP = "the daemon numbers the ranks and joins them itself: give --data-parallel-size"
OWN_SCALING = "the daemon scales by itself: `elastic-daemon scale`"

SERVER_VARIABLES = (
    ServerVariable("VLLM_API_KEY", Effect.SETTING, "an API key, where none is given otherwise", "api_key"),
    ServerVariable("VLLM_SERVER_DEV_MODE", Effect.REFUSED, NO_DEVELOPMENT),
    ServerVariable("VLLM_ALLOW_RUNTIME_LORA_UPDATING", Effect.REFUSED, NO_LATE_ADAPTERS),
    ServerVariable("VLLM_DEBUG_LOG_API_SERVER_RESPONSE", Effect.REFUSED, "the flag `enable_log_outputs` logs answers"),
    ServerVariable("VLLM_ENABLE_COHERE_API", Effect.REFUSED, "only the OpenAI API is served"),
    ServerVariable("VLLM_USE_RUST_FRONTEND", Effect.REFUSED, "the daemon has its own front end"),
    ServerVariable("VLLM_RUST_FRONTEND_PATH", Effect.MOOT, "read with VLLM_USE_RUST_FRONTEND only"),
    ServerVariable("VLLM_DP_SIZE", Effect.REFUSED, ONE_GROUP, off=("", "1")),
    ServerVariable("VLLM_DP_RANK", Effect.REFUSED, ONE_GROUP),
    ServerVariable("VLLM_DP_RANK_LOCAL", Effect.REFUSED, ONE_GROUP, off=("", "0", "-1")),
    ServerVariable("VLLM_DP_MASTER_IP", Effect.MOOT, "ranks meet on loopback"),
    ServerVariable("VLLM_DP_MASTER_PORT", Effect.MOOT, "ranks meet on a port that the daemon picks"),
    ServerVariable("VLLM_ELASTIC_EP_SCALE_UP_LAUNCH", Effect.REFUSED, OWN_SCALING),
    ServerVariable("VLLM_ELASTIC_EP_DRAIN_REQUESTS", Effect.MOOT, "scaling loses no request"),
    ServerVariable("VLLM_KEEP_ALIVE_ON_ENGINE_DEATH", Effect.MOOT, "the front end outlives ranks"),
    ServerVariable("VLLM_ENGINE_READY_TIMEOUT_S", Effect.MOOT, "the setting `start_timeout` bounds a start"),
    ServerVariable("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", Effect.MOOT, "the watchdog finds a step that hangs"),
    ServerVariable("VLLM_WORKER_MULTIPROC_METHOD", Effect.MOOT, "ranks are forks of one process"),
    ServerVariable("VLLM_DISABLE_REQUEST_ID_RANDOMIZATION", Effect.MOOT, "no two requests have the same id in ranks"),
    ServerVariable("VLLM_DISABLE_LOG_LOGO", Effect.MOOT, "no logo is logged"),
    ServerVariable("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", Effect.SHARED, "seconds that an idle connection stays open"),
    ServerVariable("VLLM_LOG_STATS_INTERVAL", Effect.SHARED, "seconds between two lines of statistics"),
    ServerVariable("VLLM_SKIP_MODEL_NAME_VALIDATION", Effect.SHARED, "requests may name any model"),
)  # fmt: skip
"""tests/contract/test_vllm_variables.py finds those that vLLM's server reads."""

MODELSCOPE = "VLLM_USE_MODELSCOPE"
"""With it, and without its package, the import of vLLM fails as if that were not installed."""

FOREIGN = re.compile(
    r"ELASTIC_((APM|OTEL|AGENT|CLOUD|SEARCH|SERVICE|PORT)_.*|HOSTS|CA_CERTS|API_KEY_ID|REQUEST_TIMEOUT)"
)
"""Variables of Elastic's agents and of Elasticsearch's clients, and Kubernetes' about a service named `elastic`."""

SERVICE_LINK = re.compile(r"(tcp|udp|sctp)://")


def require_modelscope(environ: Mapping[str, str]) -> None:
    """Raises ConfigError if vLLM is to use it, and cannot."""
    if environ.get(MODELSCOPE, "").strip().lower() in ("1", "true") and find_spec("modelscope") is None:
        raise ConfigError(f"{MODELSCOPE} is set, and its package is missing: pip install modelscope, or unset it")


def vllm_settings(environ: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Setting -> variable and value, of those that vLLM's variables give.

    Raises:
        ConfigError: for a variable that switches on what does not exist here.
    """
    require_modelscope(environ)
    found = {}
    for variable in SERVER_VARIABLES:
        value = environ.get(variable.name)
        if value is None:
            continue
        if variable.effect is Effect.REFUSED and value.strip().lower() not in variable.off:
            raise ConfigError(f"{variable.name}={value} is not supported: {variable.note}; unset it")
        if variable.setting is not None:
            found[variable.setting] = (variable.name, value)
    return found


def foreign_value(variable: str, value: str) -> str:
    """A hint where the value of a variable of ours was clearly set by, or for, other software."""
    if SERVICE_LINK.match(value):
        service = variable.removesuffix("_PORT").lower().replace("_", "-")
        return (
            f"; Kubernetes sets it for a service named `{service}`: set `enableServiceLinks: false` in the pod's "
            "specification, or rename the service"
        )
    if re.match(r"https?://", value):
        return "; clients of Elasticsearch use this variable too: give the daemon another environment, or the flag"
    return ""
