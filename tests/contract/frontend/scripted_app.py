"""vLLM's application on an engine that invents the same outputs for every request, one token per step."""

import asyncio
import json

import numpy as np
import torch
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
from vllm.v1.outputs import LogprobsLists, LogprobsTensors

from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.middleware.cost_gate import CostGate
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY
from elastic_daemon.frontend.openai_app import make_app, make_llm
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has


def make_rows(tokens, top_k):
    ids = np.array(tokens)[:, None] + np.arange(top_k + 1)
    return ids, (ids / -7).astype(np.float32), np.ones(len(tokens), dtype=np.int64)


class ScriptedClient(ElasticClient):
    def __init__(self, config):
        super().__init__(config, "inproc://input", "inproc://output", 0.0)
        self.running, self.has_work, self.aborted = {}, asyncio.Event(), asyncio.Event()
        self.max_logprobs = config.model_config.max_logprobs

    async def get_supported_tasks_async(self):
        return ("generate",)

    async def add_request_async(self, request):
        self.running[request.request_id] = self._generate(request)
        self.has_work.set()

    def abort_nowait(self, request_ids):
        for request_id in request_ids:
            if self.running.pop(request_id, None) is not None:
                self.aborted.set()

    async def abort_requests_async(self, request_ids):
        self.abort_nowait(request_ids)

    async def get_output_async(self):
        await asyncio.sleep(0)
        while not self.running:
            self.has_work.clear()
            await self.has_work.wait()
        outputs = [next(steps) for steps in self.running.values()]
        for output in outputs:
            if output.finished:
                del self.running[output.request_id]
        step = EngineCoreOutputs(outputs=outputs)
        if has(V0_36):  # one table for the step, as wide as any request needs
            rows = make_rows([output.new_token_ids[0] for output in outputs], self.max_logprobs)
            step.packed_logprobs = LogprobsLists(*rows, list(range(len(outputs))))
        return step

    def _generate(self, request):
        params = request.sampling_params
        for position in range(params.max_tokens):
            output = EngineCoreOutput(request_id=request.request_id, new_token_ids=[40 + position % 30])
            if params.logprobs is not None and not has(V0_36):
                output.new_logprobs = LogprobsLists(*make_rows(output.new_token_ids, params.logprobs))
            if position == 0 and params.prompt_logprobs is not None:
                rows = make_rows(request.prompt_token_ids[1:], params.prompt_logprobs)
                output.new_prompt_logprobs_tensors = LogprobsTensors(*map(torch.from_numpy, rows))
            if position == params.max_tokens - 1:
                output.finish_reason = FinishReason.LENGTH
            yield output


class ScriptedApp:
    @classmethod
    async def start(cls, deployment):
        self = cls()
        self.client = ScriptedClient(deployment.config)
        self.llm = make_llm(deployment, self.client)
        self.app = await make_app(deployment, self.llm)
        return self

    async def post(self, path, content, budgeted=True, is_reading=None, disconnect=None):
        """Return the status and body. Without a budget, vLLM's own code builds the response."""
        inbox, messages = asyncio.Queue(), []
        inbox.put_nowait({"type": "http.request", "body": json.dumps(content).encode()})

        async def receive():
            if inbox.empty() and disconnect is not None:
                await disconnect.wait()
                return {"type": "http.disconnect"}
            return await inbox.get()

        async def send(message):
            messages.append(message)
            if is_reading is not None and message.get("body"):
                await is_reading.wait()

        scope = {"type": "http", "method": "POST", "path": path, "query_string": b"", PARSED_BODY_KEY: content}
        scope["headers"] = [(b"content-type", b"application/json")]
        await asyncio.create_task((CostGate(self.app) if budgeted else self.app)(scope, receive, send))
        body = b"".join(message["body"] for message in messages[1:])
        assert int(dict(messages[0]["headers"]).get(b"content-length", len(body))) == len(body)
        return messages[0]["status"], body.decode()
