"""FastAPI's routes, as vLLM's are, with a body that was parsed before."""

from __future__ import annotations

import json
import time
from unittest import mock

import httpx
from fastapi import FastAPI, Request
from pydantic import BaseModel

from elastic_daemon.frontend.middleware.admission_gate import BatchAdmissionGate
from elastic_daemon.frontend.middleware.json_body import reuse_parsed_body
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue


class Asked(BaseModel):
    prompt: list[int] | str


async def test_a_body_is_parsed_once_and_judged_as_ever() -> None:
    app = FastAPI()

    @app.post("/v1/completions")
    async def complete(asked: Asked, request: Request) -> dict[str, int]:
        return {"length": len(asked.prompt), "bytes": len(await request.body())}

    reuse_parsed_body(app)
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    transport = httpx.ASGITransport(BatchAdmissionGate(app, queue, AdmissionLimits(16, 600.0)))
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
        body = json.dumps({"prompt": [1, 2, 3]})
        headers = {"Content-Type": "application/json"}
        with mock.patch("json.loads", side_effect=AssertionError("parsed again")):
            answer = await http.post("/v1/completions", content=body, headers=headers)
        assert answer.json() == {"length": 3, "bytes": len(body)}
        for wrong, kind in (
            ('{"prompt": ', "json_invalid"),
            ('{"prompt": 3.5}', "list_type"),
            ("[]", "model_attributes"),
        ):
            refused = await http.post("/v1/completions", content=wrong, headers=headers)
            assert refused.status_code == 422 and kind in refused.text
        nothing = await http.post("/v1/completions", headers=headers)
        assert (nothing.status_code, nothing.json()["detail"][0]["type"]) == (422, "missing")
