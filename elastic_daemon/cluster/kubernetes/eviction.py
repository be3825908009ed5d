"""Evicts a worker pod, so that its Deployment replaces it. The Eviction API respects the disruption budget."""

from contextlib import aclosing

from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient


async def evict_worker(selector: str, node: str) -> str | None:
    """Evict the pod that matches `selector` and runs on `node`, or has that name.

    Return None if the eviction was accepted or the pod is already terminating, and the reason if nothing was evicted.
    Raise TimeoutError if the outcome is unknown.
    """
    async with aclosing(KubernetesClient()) as client:
        try:
            pods = [pod for pod in await client.list_pods(selector) if pod.running and node in (pod.node, pod.name)]
        except ApiFailure as failure:
            return str(failure)
        if any(pod.terminating for pod in pods):  # another pod on that node is its replacement
            return None
        if len(pods) != 1:
            return f"{len(pods)} running pods match {selector} on {node}, instead of one"
        try:
            await client.evict(pods[0])
        except ApiFailure as failure:
            # A pod with several disruption budgets is refused with a 500.
            if failure.status is None or (failure.status >= 500 and "PodDisruptionBudget" not in str(failure)):
                raise TimeoutError(str(failure)) from failure
            return str(failure)
    return None
