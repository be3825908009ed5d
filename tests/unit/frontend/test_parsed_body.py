"""FastAPI routes reuse the body that the middleware has parsed."""

import json
import time
from unittest import mock

import httpx
from fastapi import FastAPI, Request
from pydantic import BaseModel

from elastic_daemon.frontend.middleware.json_body import reuse_parsed_body
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue
from tests.unit.frontend.test_admission_gate import make_gate


class Completion(BaseModel):
    prompt: list[int] | str


async def test_body_is_parsed_once_and_still_validated() -> None:
    app = FastAPI()

    @app.post("/v1/completions")
    async def complete(completion: Completion, request: Request) -> dict[str, int]:
        return {"length": len(completion.prompt), "bytes": len(await request.body())}

    reuse_parsed_body(app, validate_large=None)
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    transport = httpx.ASGITransport(make_gate(app, queue, AdmissionLimits(16, 600.0)))
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
        body = json.dumps({"prompt": [1, 2, 3]})
        headers = {"Content-Type": "application/json"}
        with mock.patch("json.loads", side_effect=AssertionError("parsed again")):
            response = await http.post("/v1/completions", content=body, headers=headers)
        assert response.json() == {"length": 3, "bytes": len(body)}
        for invalid, kind in (
            ('{"prompt": ', "json_invalid"),
            ('{"prompt": 3.5}', "list_type"),
            ("[]", "model_attributes"),
        ):
            rejected = await http.post("/v1/completions", content=invalid, headers=headers)
            assert rejected.status_code == 422 and kind in rejected.text
        empty = await http.post("/v1/completions", headers=headers)
        assert (empty.status_code, empty.json()["detail"][0]["type"]) == (422, "missing")
