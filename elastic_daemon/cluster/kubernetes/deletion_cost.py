"""Tells Kubernetes which workers have ranks, so that a Deployment that is scaled down deletes idle ones first."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing

import structlog

from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient
from elastic_daemon.cluster.kubernetes.decisions import plan_worker_patches

log = structlog.get_logger(__name__)

INTERVAL_S = 2.0
"""Much shorter than the time for which a scaler waits before it removes a pod."""


async def maintain_deletion_costs(selector: str, get_rank_nodes: Callable[[], Iterable[str]]) -> None:
    """Run until cancelled. The cost is only a preference: a worker that is deleted with ranks drains first."""
    failing = False
    async with aclosing(KubernetesClient()) as client:
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                for patch in plan_worker_patches(await client.list_pods(selector), list(get_rank_nodes())):
                    await client.patch_pod(patch)
                failing = False
            except ApiFailure as failure:
                if failure.status not in (404, 409) and not failing:  # those mean that another write came first
                    failing = True
                    log.warning("kubernetes_api_failed", reason=str(failure))
