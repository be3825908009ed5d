"""The calls to the Kubernetes API, each with a short timeout. The only module that uses the client library."""

import asyncio
import logging
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import msgspec
import yaml

from elastic_daemon.cluster.kubernetes.decisions import LEASE_DURATION_S, Lease, Pod, PodPatch
from elastic_daemon.errors import ConfigError, ElasticError, describe_exception

try:
    import httpx2
    import lightkube
    from lightkube.config.client_adapter import verify_cluster
    from lightkube.models import authorization_v1, coordination_v1, meta_v1
    from lightkube.resources.authorization_v1 import SelfSubjectAccessReview
    from lightkube.resources.coordination_v1 import Lease as LeaseResource
    from lightkube.resources.core_v1 import Pod as PodResource
    from lightkube.types import PatchType
except ImportError as error:
    raise ConfigError(
        f"--leader-lease, --commit-lease and --evict-workers need the Kubernetes client ({error}). "
        "Install the daemon with its extra [kubernetes]"
    ) from error

TIMEOUT_S = 2.0
SUCCESSOR_ANNOTATION = "elastic-daemon/successor"
MODEL_ANNOTATION = "elastic-daemon/model"
HEALTH_PORT_NAME = "health"


class ApiFailure(ElasticError):
    """A call failed. Without an HTTP `status` there was no response, and a write may still have been applied."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


def get_own_pod_name() -> str:
    if not (name := os.environ.get("POD_NAME")):
        raise ConfigError("--leader-lease needs the pod's name in $POD_NAME. Set it from the field metadata.name")
    return name


def _make_tls_context(config: lightkube.KubeConfig) -> ssl.SSLContext:
    if (current := config.get()) is None or current.user is None:
        raise lightkube.ConfigError("there is no current context with a user")
    context = verify_cluster(current.cluster, current.user, current.abs_file, trust_env=False)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it would reject the CAs of old EKS and MicroK8s clusters
    return context


class KubernetesClient:
    """A client for one namespace, with the pod's service account, or with $KUBECONFIG if that is set."""

    def __init__(self) -> None:
        logging.getLogger("httpx2").setLevel(logging.WARNING)  # it logs every request
        try:
            if path := os.environ.get("KUBECONFIG"):
                config = lightkube.KubeConfig.from_file(path)
            else:
                config = lightkube.KubeConfig.from_service_account()
            transport = httpx2.AsyncHTTPTransport(verify=_make_tls_context(config))
            # A proxy in the environment is meant for model downloads.
            self._client = lightkube.AsyncClient(
                config, field_manager="elastic-daemon", trust_env=False, transport=transport
            )
        except (lightkube.ConfigError, KeyError, OSError, ValueError, yaml.YAMLError) as error:
            raise ConfigError(
                "--leader-lease, --commit-lease and --evict-workers need a pod with a mounted service account token, "
                f"or $KUBECONFIG ({describe_exception(error)})"
            ) from error
        self.namespace: str = self._client.namespace
        self._last_read = LeaseResource()

    async def aclose(self) -> None:
        await self._client.close()

    async def read_lease(self, name: str) -> Lease:
        try:
            async with _call(f"get the Lease {name}"):
                self._last_read = await self._client.get(LeaseResource, name)
        except ApiFailure as failure:
            if failure.status != 404:
                raise
            self._last_read = LeaseResource()
        return _to_lease(self._last_read)

    async def write_lease(self, name: str, lease: Lease) -> Lease:
        """Create the Lease, or replace the version that was last read. Raise status 409 if another write came first."""
        metadata = self._last_read.metadata or meta_v1.ObjectMeta(name=name)  # keeps the labels and owners of others
        ours = {SUCCESSOR_ANNOTATION: lease.successor, MODEL_ANNOTATION: lease.model}
        annotations = {key: value for key, value in ((metadata.annotations or {}) | ours).items() if value is not None}
        previous = self._last_read.spec or coordination_v1.LeaseSpec()
        now = datetime.now(UTC)
        now = now.replace(microsecond=now.microsecond or 1)  # the API requires a fraction, and a zero is not written
        resource = LeaseResource(
            metadata=msgspec.structs.replace(metadata, annotations=annotations, resourceVersion=lease.version),
            spec=coordination_v1.LeaseSpec(
                holderIdentity=lease.holder,
                leaseTransitions=lease.term,
                leaseDurationSeconds=lease.duration_s,
                acquireTime=previous.acquireTime if previous.holderIdentity == lease.holder else now,
                renewTime=now,
            ),
        )
        async with _call(f"write the Lease {name}"):
            return _to_lease(await (self._client.replace(resource) if lease.uid else self._client.create(resource)))

    async def list_pods(self, selector: str) -> list[Pod]:
        async with _call(f"list the pods {selector}"):
            # The library sends a key without a value as it is, so the API server parses the selector.
            return [_to_pod(pod) async for pod in self._client.list(PodResource, labels={selector: None})]

    async def patch_pod(self, patch: PodPatch) -> None:
        metadata = {"resourceVersion": patch.pod.version, "labels": patch.labels, "annotations": patch.annotations}
        async with _call(f"label the pod {patch.pod.name}"):
            await self._client.patch(PodResource, patch.pod.name, {"metadata": metadata}, patch_type=PatchType.MERGE)

    async def evict(self, pod: Pod) -> None:
        options = meta_v1.DeleteOptions(preconditions=meta_v1.Preconditions(uid=pod.uid))
        eviction = PodResource.Eviction(metadata=meta_v1.ObjectMeta(name=pod.name), deleteOptions=options)
        async with _call(f"evict the pod {pod.name}"):
            await self._client.create(eviction, pod.name)

    async def is_allowed(self, verb: str, resource: str, name: str | None) -> bool:
        """`resource` is written as for `kubectl auth can-i`: RESOURCE[.GROUP][/SUBRESOURCE]."""
        resource, _, subresource = resource.partition("/")
        resource, _, group = resource.partition(".")
        attributes = authorization_v1.ResourceAttributes(
            namespace=self.namespace, verb=verb, group=group, resource=resource, subresource=subresource, name=name
        )
        spec = authorization_v1.SelfSubjectAccessReviewSpec(resourceAttributes=attributes)
        async with _call("review the service account's rights"):
            review = await self._client.create(SelfSubjectAccessReview(spec=spec))
        return review.status is not None and review.status.allowed


@asynccontextmanager
async def _call(action: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except lightkube.ApiError as error:
        causes = (error.status.details and error.status.details.causes) or ()
        message = " ".join(filter(None, (error.status.message, *(cause.message for cause in causes))))
        raise ApiFailure(f"cannot {action}: {message}", error.response.status_code) from error
    except TimeoutError as error:
        raise ApiFailure(f"cannot {action}: no response within {TIMEOUT_S:g} s") from error
    except (httpx2.HTTPError, lightkube.ConfigError, msgspec.DecodeError, OSError) as error:
        raise ApiFailure(f"cannot {action}: {describe_exception(error)}") from error


def _to_lease(resource: Any) -> Lease:
    if resource.metadata is None:
        return Lease()
    metadata, spec = resource.metadata, resource.spec or coordination_v1.LeaseSpec()
    return Lease(
        uid=metadata.uid,
        version=metadata.resourceVersion,
        holder=spec.holderIdentity or None,
        term=spec.leaseTransitions or 0,
        duration_s=spec.leaseDurationSeconds or LEASE_DURATION_S,
        successor=(metadata.annotations or {}).get(SUCCESSOR_ANNOTATION),
        model=(metadata.annotations or {}).get(MODEL_ANNOTATION),
    )


def _to_pod(resource: Any) -> Pod:
    metadata, status = resource.metadata, resource.status
    ports = (port for container in resource.spec.containers for port in container.ports or ())
    health_port = next((port.containerPort for port in ports if port.name == HEALTH_PORT_NAME), None)
    return Pod(
        name=metadata.name,
        uid=metadata.uid,
        version=metadata.resourceVersion,
        node=resource.spec.nodeName,
        created_at=metadata.creationTimestamp.timestamp(),
        running=status.phase == "Running",
        ready=any(condition.type == "Ready" and condition.status == "True" for condition in status.conditions or ()),
        terminating=metadata.deletionTimestamp is not None,
        labels=metadata.labels or {},
        annotations=metadata.annotations or {},
        health_address=(status.podIP, health_port) if status.podIP and health_port else None,
    )
