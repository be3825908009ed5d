"""What the daemon writes is for its user only. A cache of models may be that of a team, though.

Variables that are no settings: those of our own commands, of vLLM's server, and those that only look like ours.

The daemon stands where `vllm serve` stood. A variable that vLLM's server reads, in code that does not run here, means
the same here or is refused. vLLM's other variables reach its engine and its handlers, which run here unchanged.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from importlib.util import find_spec

from elastic_daemon.errors import ConfigError

CLIENT_TLS_ENV_VARS = {"--cacert": "ELASTIC_CACERT", "--cert": "ELASTIC_CERT", "--cert-key": "ELASTIC_CERT_KEY"}
"""TLS of the commands, by flag: each flag wins over its variable."""

FALSE_VALUES = ("", "0", "false", "no", "off")
"""Values, in any case, that switch a variable of vLLM off."""


class EnvVarEffect(StrEnum):
    SETTING = "setting"
    """It gives a setting of the daemon where nothing else does."""
    REFUSED = "refused"
    """What it switches on does not exist here."""
    IGNORED = "moot"
    """What it asks for is so anyway, or concerns nothing that exists here."""
    SHARED = "same"
    """It is read here too, by vLLM's code or by the daemon."""


@dataclass(frozen=True)
class VllmEnvVar:
    """`note`: why, or what happens instead. `setting`: its name, with Effect.SETTING. `off`: values without effect."""

    name: str
    effect: EnvVarEffect
    note: str
    setting: str | None = None
    off_values: tuple[str, ...] = FALSE_VALUES


REASON_DEV_MODE = "development endpoints can stop or change single ranks behind the daemon's back"
REASON_RUNTIME_LORA = "ranks that start later would not know the adapter: name it with `--lora-modules`"
REASON_DP_ENV = "the daemon numbers the ranks and joins them itself: give --data-parallel-size"
REASON_SCALING = "the daemon scales by itself: `elastic-daemon scale`"

VLLM_SERVER_ENV_VARS = (
    VllmEnvVar("VLLM_API_KEY", EnvVarEffect.SETTING, "an API key, where none is given otherwise", "api_key"),
    VllmEnvVar("VLLM_SERVER_DEV_MODE", EnvVarEffect.REFUSED, REASON_DEV_MODE),
    VllmEnvVar("VLLM_ALLOW_RUNTIME_LORA_UPDATING", EnvVarEffect.REFUSED, REASON_RUNTIME_LORA),
    VllmEnvVar("VLLM_DEBUG_LOG_API_SERVER_RESPONSE", EnvVarEffect.REFUSED,
    "the flag `enable_log_outputs` logs answers"),
    VllmEnvVar("VLLM_ENABLE_COHERE_API", EnvVarEffect.REFUSED, "only the OpenAI API is served"),
    VllmEnvVar("VLLM_USE_RUST_FRONTEND", EnvVarEffect.REFUSED, "the daemon has its own front end"),
    VllmEnvVar("VLLM_RUST_FRONTEND_PATH", EnvVarEffect.IGNORED, "read with VLLM_USE_RUST_FRONTEND only"),
    VllmEnvVar("VLLM_DP_SIZE", EnvVarEffect.REFUSED, REASON_DP_ENV, off_values=("", "1")),
    VllmEnvVar("VLLM_DP_RANK", EnvVarEffect.REFUSED, REASON_DP_ENV),
    VllmEnvVar("VLLM_DP_RANK_LOCAL", EnvVarEffect.REFUSED, REASON_DP_ENV, off_values=("", "0", "-1")),
    VllmEnvVar("VLLM_DP_MASTER_IP", EnvVarEffect.IGNORED, "ranks meet on loopback"),
    VllmEnvVar("VLLM_DP_MASTER_PORT", EnvVarEffect.IGNORED, "ranks meet on a port that the daemon picks"),
    VllmEnvVar("VLLM_ELASTIC_EP_SCALE_UP_LAUNCH", EnvVarEffect.REFUSED, REASON_SCALING),
    VllmEnvVar("VLLM_ELASTIC_EP_DRAIN_REQUESTS", EnvVarEffect.IGNORED, "scaling loses no request"),
    VllmEnvVar("VLLM_KEEP_ALIVE_ON_ENGINE_DEATH", EnvVarEffect.IGNORED, "the front end outlives ranks"),
    VllmEnvVar("VLLM_ENGINE_READY_TIMEOUT_S", EnvVarEffect.IGNORED, "the setting `start_timeout` bounds a start"),
    VllmEnvVar("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", EnvVarEffect.IGNORED, "the watchdog finds a step that hangs"),
    VllmEnvVar("VLLM_WORKER_MULTIPROC_METHOD", EnvVarEffect.IGNORED, "ranks are forks of one process"),
    VllmEnvVar("VLLM_DISABLE_REQUEST_ID_RANDOMIZATION", EnvVarEffect.IGNORED,
    "no two requests have the same id in ranks"),
    VllmEnvVar("VLLM_DISABLE_LOG_LOGO", EnvVarEffect.IGNORED, "no logo is logged"),
    VllmEnvVar("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", EnvVarEffect.SHARED, "seconds that an idle connection stays open"),
    VllmEnvVar("VLLM_LOG_STATS_INTERVAL", EnvVarEffect.SHARED, "seconds between two lines of statistics"),
    VllmEnvVar("VLLM_SKIP_MODEL_NAME_VALIDATION", EnvVarEffect.SHARED, "requests may name any model"),
)  # fmt: skip
"""tests/contract/vllm_compat/config/test_vllm_variables.py finds those that vLLM's server reads."""

MODELSCOPE_ENV_VAR = "VLLM_USE_MODELSCOPE"
"""With it, and without its package, the import of vLLM fails as if that were not installed."""

THIRD_PARTY_ENV_VARS = re.compile(
    r"ELASTIC_((APM|OTEL|AGENT|CLOUD|SEARCH|SERVICE|PORT)_.*|HOSTS|CA_CERTS|API_KEY_ID|REQUEST_TIMEOUT)"
)
"""Variables of Elastic's agents and of Elasticsearch's clients, and Kubernetes' about a service named `elastic`."""

K8S_SERVICE_LINK = re.compile(r"(tcp|udp|sctp)://")


def require_modelscope(environ: Mapping[str, str]) -> None:
    """Raises ConfigError if vLLM is to use it, and cannot."""
    if environ.get(MODELSCOPE_ENV_VAR, "").strip().lower() in ("1", "true") and find_spec("modelscope") is None:
        raise ConfigError(
            f"{MODELSCOPE_ENV_VAR} is set, and its package is missing: pip install modelscope, or unset it"
        )


def settings_from_vllm_env(environ: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Setting -> variable and value, of those that vLLM's variables give.

    Raises:
        ConfigError: for a variable that switches on what does not exist here.
    """
    require_modelscope(environ)
    found = {}
    for variable in VLLM_SERVER_ENV_VARS:
        value = environ.get(variable.name)
        if value is None:
            continue
        if variable.effect is EnvVarEffect.REFUSED and value.strip().lower() not in variable.off_values:
            raise ConfigError(f"{variable.name}={value} is not supported: {variable.note}; unset it")
        if variable.setting is not None:
            found[variable.setting] = (variable.name, value)
    return found


def env_conflict_hint(variable: str, value: str) -> str:
    """A hint where the value of a variable of ours was clearly set by, or for, other software."""
    if K8S_SERVICE_LINK.match(value):
        service = variable.removesuffix("_PORT").lower().replace("_", "-")
        return (
            f"; Kubernetes sets it for a service named `{service}`: set `enableServiceLinks: false` in the pod's "
            "specification, or rename the service"
        )
    if re.match(r"https?://", value):
        return "; clients of Elasticsearch use this variable too: give the daemon another environment, or the flag"
    return ""


PRIVATE_UMASK = 0o077
ORIGINAL_UMASK_ENV_VAR = "_ELASTIC_FIRST_UMASK"
"""A variable, since the zygote is another program."""


def set_private_umask() -> None:
    os.environ.setdefault(ORIGINAL_UMASK_ENV_VAR, f"{os.umask(PRIVATE_UMASK):o}")


@contextlib.contextmanager
def original_umask() -> Iterator[None]:
    """The one that the daemon was started with, also for forks that are made meanwhile."""
    own = os.umask(
        int(os.environ[ORIGINAL_UMASK_ENV_VAR], 8) if ORIGINAL_UMASK_ENV_VAR in os.environ else PRIVATE_UMASK
    )
    try:
        yield
    finally:
        os.umask(own)
