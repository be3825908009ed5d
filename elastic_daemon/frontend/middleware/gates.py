"""Assembles the gates that a request passes before it reaches vLLM's application."""

from __future__ import annotations

from fastapi import FastAPI
from starlette.types import Receive, Scope, Send

from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate, BatchAdmissionGate
from elastic_daemon.frontend.middleware.cost_gate import CostGate
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.middleware.json_body import JsonLimits, reuse_parsed_body
from elastic_daemon.frontend.requests.admission import AdmissionLimits
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.frontend_messages import FrontendSettings


class Gates:
    """vLLM's application behind admission control, the hold gate and the limits on JSON bodies."""

    def __init__(
        self, openai_app: FastAPI, deployment: Deployment, client: BaseEngineClient, settings: FrontendSettings
    ) -> None:
        self._client = client
        queue, limits = client.observer.queue, _admission_limits(settings)
        reuse_parsed_body(openai_app)
        json_limits = JsonLimits.for_model_len(deployment.config.model_config.max_model_len)
        self._batch_gate = BatchAdmissionGate(CostGate(openai_app), queue, limits, json_limits)
        hold_gate = HoldGate(self._batch_gate, self._wait_until_serving, client.availability.is_serving)
        self._admission_gate = AdmissionGate(hold_gate, queue, limits)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._admission_gate(scope, receive, send)

    def rejection_reason(self) -> str | None:
        """Return why a new request would be rejected, or None."""
        return self._admission_gate.rejection_reason()

    def apply_settings(self, settings: FrontendSettings) -> None:
        self._client.availability.hold_timeout_s = settings.hold_timeout_s
        self._admission_gate.limits = self._batch_gate.limits = _admission_limits(settings)

    async def _wait_until_serving(self) -> str | None:
        try:
            await self._client.availability.wait_until_serving()
        except NotServedError as error:
            self._client.observer.queue.num_rejected += 1  # it never reached the ledger, so it is not counted as lost
            return str(error)
        return None


def _admission_limits(settings: FrontendSettings) -> AdmissionLimits:
    return AdmissionLimits(settings.max_waiting, settings.queue_timeout_s)
