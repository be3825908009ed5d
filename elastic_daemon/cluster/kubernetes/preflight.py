"""Checks at startup that the head can use the Kubernetes API, so that a missing right does not spoil a failover."""

from contextlib import aclosing

import structlog

from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient, get_own_pod_name
from elastic_daemon.cluster.kubernetes.decisions import LEASE_LABEL
from elastic_daemon.errors import ConfigError

log = structlog.get_logger(__name__)

LEASES = "leases.coordination.k8s.io"


async def check_access(lease: str | None, worker_selector: str | None) -> None:
    """Raise ConfigError if `--leader-lease` or `--evict-workers` cannot work. An API outage is only logged."""
    rights: list[tuple[str, str, str | None]] = [("list", "pods", None)]
    if lease is not None:
        rights += [("get", LEASES, lease), ("create", LEASES, None), ("update", LEASES, lease), ("patch", "pods", None)]
    if worker_selector is not None:
        rights.append(("create", "pods/eviction", None))
    async with aclosing(KubernetesClient()) as client:
        own_pod = None if lease is None else get_own_pod_name()
        try:
            if missing := [" ".join(right[:2]) for right in rights if not await client.is_allowed(*right)]:
                raise ConfigError(
                    f"the service account lacks these rights in the namespace {client.namespace}: {', '.join(missing)}"
                )
            if lease is not None:
                selector = f"{LEASE_LABEL}={lease}"
                if own_pod not in {pod.name for pod in await client.list_pods(selector)}:
                    raise ConfigError(f"--leader-lease needs the label {selector} on this pod ($POD_NAME is {own_pod})")
            if worker_selector is not None:
                await client.list_pods(worker_selector)  # the API server validates the selector
        except ApiFailure as failure:
            if failure.status in (400, 401, 403) or "CERTIFICATE_VERIFY_FAILED" in str(failure):
                raise ConfigError(str(failure)) from failure
            log.warning("kubernetes_api_failed", reason=str(failure))
