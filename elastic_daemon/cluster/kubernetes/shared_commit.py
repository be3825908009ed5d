"""Makes independent daemons serve one Hugging Face commit, which the first of them records in a Lease."""

import hashlib
from contextlib import aclosing
from dataclasses import replace
from typing import Final

import structlog
from tenacity import AsyncRetrying, retry_if_exception, stop_after_delay, wait_fixed

from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient
from elastic_daemon.cluster.kubernetes.decisions import describe_model
from elastic_daemon.errors import ConfigError, StartError

log = structlog.get_logger(__name__)

MAX_MODELS: Final = 8
"""During a rollout, pods with the previous model or revision still restart."""
RETRY_S: Final = 1.0


async def agree_on_commit(lease_name: str, model: str, revision: str, proposal: str, timeout_s: float) -> str:
    """Return the recorded commit. Without one, record and return `proposal`, which may be empty. Raise ElasticError."""
    key = hashlib.sha256(f"{model} {revision}".encode()).hexdigest()[:16]

    async def attempt(client: KubernetesClient) -> str:
        lease = await client.read_lease(lease_name)
        entries = (lease.model or "").split()
        recorded = next((entry.partition("@")[2] for entry in entries if entry.startswith(f"{key}@")), "")
        if proposal and not recorded:
            model = " ".join([*entries, describe_model(key, proposal)][-MAX_MODELS:])
            await client.write_lease(lease_name, replace(lease, model=model))  # fails if another pod was first
        return recorded or proposal

    def is_temporary(error: BaseException) -> bool:
        return isinstance(error, ApiFailure) and error.status not in (400, 401, 403)

    retrying = AsyncRetrying(
        retry=retry_if_exception(is_temporary),
        stop=stop_after_delay(timeout_s),
        wait=wait_fixed(RETRY_S),
        before_sleep=lambda state: log.warning(
            "kubernetes_api_failed", reason=str(state.outcome and state.outcome.exception())
        ),
        reraise=True,
    )
    async with aclosing(KubernetesClient()) as client:
        try:
            return await retrying(attempt, client)
        except ApiFailure as failure:
            raise (StartError if is_temporary(failure) else ConfigError)(f"--commit-lease: {failure}") from failure
