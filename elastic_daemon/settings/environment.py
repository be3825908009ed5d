"""Environment variables that are not settings: those of the commands, of vLLM's server, and of unrelated software.

The daemon replaces `vllm serve`, so it honors, ignores or rejects each variable that only vLLM's server code reads.
Other vLLM variables reach the engine and the request handlers unchanged.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from importlib.util import find_spec

from elastic_daemon.errors import ConfigError

CLIENT_TLS_ENV_VARS = {"--cacert": "ELASTIC_CACERT", "--cert": "ELASTIC_CERT", "--cert-key": "ELASTIC_CERT_KEY"}
"""The environment variable that each client TLS flag falls back to."""

FALSE_VALUES = ("", "0", "false", "no", "off")
"""Case-insensitive values that disable a vLLM variable."""


class EnvVarEffect(StrEnum):
    SETTING = "setting"
    """The variable is the fallback for a daemon setting."""
    REFUSED = "refused"
    """The variable enables an unsupported feature."""
    IGNORED = "ignored"
    """The variable has no effect under the daemon."""
    SHARED = "same"
    """The variable works as it does in vLLM."""


@dataclass(frozen=True)
class VllmEnvVar:
    """A variable of vLLM's server. `note` explains `effect`. A refused variable is accepted with its `off_values`."""

    name: str
    effect: EnvVarEffect
    note: str
    setting: str | None = None
    off_values: tuple[str, ...] = FALSE_VALUES


REASON_DEV_MODE = "development endpoints can stop or change single ranks without the daemon's knowledge"
REASON_DP_ENV = "the daemon numbers and connects the ranks itself; use --data-parallel-size"
REASON_WHOLE_GPUS = "ranks share no GPU with other Ray jobs"
REASON_NO_BUNDLES = "ranks use no placement group; select GPUs with --device-ids"

VLLM_SERVER_ENV_VARS = (
    VllmEnvVar("VLLM_API_KEY", EnvVarEffect.SETTING, "the API key, if no other is given", "api_key"),
    VllmEnvVar("VLLM_SERVER_DEV_MODE", EnvVarEffect.REFUSED, REASON_DEV_MODE),
    VllmEnvVar("VLLM_ALLOW_RUNTIME_LORA_UPDATING", EnvVarEffect.SETTING, "lets admins change adapters", "runtime_lora"),
    VllmEnvVar("VLLM_DEBUG_LOG_API_SERVER_RESPONSE", EnvVarEffect.REFUSED, "use the flag `enable_log_outputs`"),
    VllmEnvVar("VLLM_ENABLE_COHERE_API", EnvVarEffect.REFUSED, "the Cohere API is not served"),
    VllmEnvVar("VLLM_USE_RUST_FRONTEND", EnvVarEffect.REFUSED, "the daemon has its own front end"),
    VllmEnvVar("VLLM_RUST_FRONTEND_PATH", EnvVarEffect.IGNORED, "only read with VLLM_USE_RUST_FRONTEND"),
    VllmEnvVar("VLLM_DP_SIZE", EnvVarEffect.REFUSED, REASON_DP_ENV, off_values=("", "1")),
    VllmEnvVar("VLLM_DP_RANK", EnvVarEffect.REFUSED, REASON_DP_ENV),
    VllmEnvVar("VLLM_DP_RANK_LOCAL", EnvVarEffect.REFUSED, REASON_DP_ENV, off_values=("", "0", "-1")),
    VllmEnvVar("VLLM_DP_MASTER_IP", EnvVarEffect.IGNORED, "ranks rendezvous on loopback"),
    VllmEnvVar("VLLM_DP_MASTER_PORT", EnvVarEffect.IGNORED, "the daemon picks the rendezvous port"),
    VllmEnvVar("VLLM_ELASTIC_EP_SCALE_UP_LAUNCH", EnvVarEffect.REFUSED, "use `elastic-daemon scale`"),
    VllmEnvVar("VLLM_ELASTIC_EP_DRAIN_REQUESTS", EnvVarEffect.IGNORED, "scaling loses no request"),
    VllmEnvVar("VLLM_KEEP_ALIVE_ON_ENGINE_DEATH", EnvVarEffect.IGNORED, "the front end outlives ranks"),
    VllmEnvVar("VLLM_ENGINE_READY_TIMEOUT_S", EnvVarEffect.SETTING, "seconds for a start", "start_timeout"),
    VllmEnvVar("VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS", EnvVarEffect.IGNORED, "the watchdog detects hung steps"),
    VllmEnvVar("VLLM_WORKER_MULTIPROC_METHOD", EnvVarEffect.IGNORED, "ranks are forked from the zygote"),
    VllmEnvVar("VLLM_DISABLE_REQUEST_ID_RANDOMIZATION", EnvVarEffect.IGNORED, "internal request ids are always unique"),
    VllmEnvVar("VLLM_DISABLE_LOG_LOGO", EnvVarEffect.IGNORED, "no logo is logged"),
    VllmEnvVar("VLLM_HTTP_TIMEOUT_KEEP_ALIVE", EnvVarEffect.SHARED, "seconds that an idle connection stays open"),
    VllmEnvVar("VLLM_LOG_STATS_INTERVAL", EnvVarEffect.SHARED, "seconds between statistics log lines"),
    VllmEnvVar("VLLM_SKIP_MODEL_NAME_VALIDATION", EnvVarEffect.SHARED, "requests may name any model"),
    VllmEnvVar("VLLM_RAY_DP_PACK_STRATEGY", EnvVarEffect.SHARED, "`strict` or `fill`; `span` is refused"),
    VllmEnvVar("VLLM_RAY_DP_PLACEMENT_NODE_IPS", EnvVarEffect.SHARED, "the Ray nodes to use besides the head node"),
    VllmEnvVar("VLLM_RAY_EXTRA_ENV_VARS_TO_COPY", EnvVarEffect.SHARED, "variables to copy to agents on Ray"),
    VllmEnvVar("VLLM_RAY_EXTRA_ENV_VAR_PREFIXES_TO_COPY", EnvVarEffect.SHARED, "prefixes of more such variables"),
    VllmEnvVar("VLLM_RAY_PER_WORKER_GPUS", EnvVarEffect.REFUSED, REASON_WHOLE_GPUS, off_values=("1", "1.0")),
    VllmEnvVar("VLLM_RAY_BUNDLE_INDICES", EnvVarEffect.REFUSED, REASON_NO_BUNDLES, off_values=("",)),
)
"""tests/contract/vllm_compat/config/test_vllm_variables.py checks this list against vLLM's source."""

MODELSCOPE_ENV_VAR = "VLLM_USE_MODELSCOPE"

THIRD_PARTY_ENV_VARS = re.compile(
    r"ELASTIC_((APM|OTEL|AGENT|CLOUD|SEARCH|SERVICE|PORT)_.*|HOSTS|CA_CERTS|API_KEY_ID|REQUEST_TIMEOUT)"
)
"""Variables of Elastic agents and Elasticsearch clients, and Kubernetes' links for a service named `elastic`."""

PRIVATE_UMASK = 0o077
ORIGINAL_UMASK_ENV_VAR = "_ELASTIC_FIRST_UMASK"
"""Carries the original umask to the zygote, which is a separate program."""


def require_modelscope(environ: Mapping[str, str]) -> None:
    """Raise ConfigError if ModelScope is enabled but missing. vLLM would fail as if it were not installed itself."""
    if environ.get(MODELSCOPE_ENV_VAR, "").strip().lower() in ("1", "true") and find_spec("modelscope") is None:
        raise ConfigError(
            f"{MODELSCOPE_ENV_VAR} is set, but the package is missing: pip install modelscope, or unset it"
        )


def settings_from_vllm_env(environ: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return {setting: (variable, value)} for vLLM's variables. Raises ConfigError for a refused variable."""
    require_modelscope(environ)
    settings = {}
    for variable in VLLM_SERVER_ENV_VARS:
        if (value := environ.get(variable.name)) is None:
            continue
        if variable.effect is EnvVarEffect.REFUSED and value.strip().lower() not in variable.off_values:
            raise ConfigError(f"{variable.name}={value} is not supported: {variable.note}; unset it")
        if variable.setting is not None:
            settings[variable.setting] = (variable.name, value)
    return settings


def env_conflict_hint(variable: str, value: str) -> str:
    """Return a hint if the invalid value of an `ELASTIC_*` variable evidently belongs to other software."""
    if re.match(r"(tcp|udp|sctp)://", value):
        service = variable.removesuffix("_PORT").lower().replace("_", "-")
        return (
            f"; Kubernetes sets this variable for a service named `{service}`: set `enableServiceLinks: false` in the "
            "pod spec, or rename the service"
        )
    if re.match(r"https?://", value):
        return "; Elasticsearch clients use this variable too: unset it for the daemon, or override it with the flag"
    return ""


def set_private_umask() -> None:
    """Make the files that the daemon creates private to its user."""
    os.environ.setdefault(ORIGINAL_UMASK_ENV_VAR, f"{os.umask(PRIVATE_UMASK):o}")


@contextlib.contextmanager
def original_umask() -> Iterator[None]:
    """Restore the umask that the daemon started with, for writing to a model cache that a team may share."""
    previous = os.umask(int(os.environ.get(ORIGINAL_UMASK_ENV_VAR, f"{PRIVATE_UMASK:o}"), 8))
    try:
        yield
    finally:
        os.umask(previous)


def api_key_header() -> dict[str, str]:
    """Return a client's auth header: the first key in `$ELASTIC_API_KEY`, else `$VLLM_API_KEY`."""
    keys = [key for key in os.environ.get("ELASTIC_API_KEY", "").strip().split(",") if key]
    key = keys[0] if keys else os.environ.get("VLLM_API_KEY")
    return {"Authorization": f"Bearer {key}"} if key else {}


def admin_key_header() -> dict[str, str]:
    """Return the auth header for operations: `$ELASTIC_ADMIN_KEY`, else the API key."""
    key = os.environ.get("ELASTIC_ADMIN_KEY", "").strip()
    return {"Authorization": f"Bearer {key}"} if key else api_key_header()
