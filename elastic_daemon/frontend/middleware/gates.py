"""Assembles the gates that a request passes before it reaches vLLM's application."""

import asyncio
import math
from argparse import Namespace
from functools import partial

from fastapi import FastAPI
from starlette.types import Receive, Scope, Send

from elastic_daemon.api.error_responses import RejectedError, unavailable
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate, GateOptions
from elastic_daemon.frontend.middleware.cost_gate import CostGate
from elastic_daemon.frontend.middleware.direct_routes import call_endpoints_directly
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.middleware.json_body import JsonLimits
from elastic_daemon.frontend.middleware.trust_gate import TrustGate
from elastic_daemon.frontend.openai_app import fail_requests
from elastic_daemon.frontend.requests.admission import DISPLACED_REASON, AdmissionLimits
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.sandbox.offload import validate_in_sandbox
from elastic_daemon.frontend.sandbox.pool import SandboxPool
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.frontend_messages import FrontendSettings

DISPLACEMENT_POLL_S = 0.05
"""How often an API server checks whether an urgent request in another server displaces one of its own."""


class Gates:
    """vLLM's application behind admission control, the hold gate and the limits on JSON bodies."""

    def __init__(
        self,
        openai_app: FastAPI,
        deployment: Deployment,
        client: BaseEngineClient,
        settings: FrontendSettings,
        sandboxes: SandboxPool,
    ) -> None:
        self._client, self._queue = client, client.observer.queue
        args, config = deployment.args, deployment.config
        options = GateOptions(
            root_path=args.root_path,
            json_limits=JsonLimits.for_model_len(config.model_config.max_model_len),
            use_priority=config.scheduler_config.policy == "priority",
            keep_alive_s=args.sse_keep_alive_interval if 0 < args.sse_keep_alive_interval < math.inf else None,
        )
        openai_app.state.args = Namespace(**vars(args) | {"sse_keep_alive_interval": 0})  # the gate sends them
        call_endpoints_directly(openai_app.routes, partial(validate_in_sandbox, sandboxes))
        self._admission_gate = AdmissionGate(
            TrustGate(CostGate(openai_app), lambda: client.membership.cache_generation),
            self._queue,
            _admission_limits(settings),
            HoldGate(self._wait_until_serving, client.availability.is_serving),
            options,
            lambda request_ids: fail_requests(openai_app.state.engine_client, client, request_ids, DISPLACED_REASON),
        )
        if options.use_priority and client.shared_counts is not None:
            self._poll_displacement()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._admission_gate(scope, receive, send)

    def rejection_reason(self) -> str | None:
        """Return why a new request would be rejected, or None."""
        return self._admission_gate.rejection_reason()

    def apply_settings(self, settings: FrontendSettings) -> None:
        self._client.availability.hold_timeout_s = settings.hold_timeout_s
        self._admission_gate.limits = _admission_limits(settings)

    def _poll_displacement(self) -> None:
        asyncio.get_running_loop().call_later(DISPLACEMENT_POLL_S, self._poll_displacement)
        self._queue.displace_excess(self._admission_gate.limits.max_waiting)

    async def _wait_until_serving(self) -> None:
        self._queue.confirm()  # vLLM cannot validate the request before the hold ends
        try:
            await self._client.availability.wait_until_serving()
        except NotServedError as error:
            self._queue.count_rejection()  # it never reached the ledger, so it is not counted as lost
            raise RejectedError(unavailable(str(error))) from error


def _admission_limits(settings: FrontendSettings) -> AdmissionLimits:
    return AdmissionLimits(settings.max_waiting, settings.queue_timeout_s)
