"""A large response is what vLLM would send, but is built off the event loop, and unsent outputs have a limit."""

import asyncio
import re
import sys
import threading

import pytest
from vllm.entrypoints.openai.completion.serving import OpenAIServingCompletion
from vllm.v1.engine.logprobs import LogprobsProcessor

from elastic_daemon.frontend.outputs import builder_threads, large_responses, metering, sliced_json
from elastic_daemon.frontend.requests import cost
from elastic_daemon.settings.schema import Settings
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from tests.contract.frontend.scripted_app import ScriptedApp

pytestmark = [pytest.mark.newer_vllm, pytest.mark.long]

COMPLETIONS, CHAT, RESPONSES = "/v1/completions", "/v1/chat/completions", "/v1/responses"
MESSAGES = [{"role": "user", "content": "add 1 + 2"}]
PROMPT = [40 + position % 30 for position in range(100)]
ECHO = {"prompt": PROMPT, "max_tokens": 3, "echo": True, "logprobs": 5}
CHAT_LOGPROBS = {"messages": MESSAGES, "max_tokens": 20, "logprobs": True, "top_logprobs": 5}
RESPONSE_LOGPROBS = {
    "input": "add",
    "max_output_tokens": 20,
    "top_logprobs": 5,
    "include": ["message.output_text.logprobs"],
}
TOOL = {"name": "add", "input_schema": {"type": "object"}}
IN_ONE_CHUNK = {"stream": True, "stream_interval": 100}


@pytest.fixture(scope="module")
def deployment():
    flags = ("--disable-log-stats", "--enable-auto-tool-choice", "--tool-call-parser", "hermes")
    return build_deployment((*Settings().vllm_flags, *flags), 2, 1, "cpu")


@pytest.fixture
async def app(deployment):
    interval = sys.getswitchinterval()
    app = await ScriptedApp.start(deployment)
    yield app
    app.llm.output_handler.cancel()
    sys.setswitchinterval(interval)


@pytest.fixture
def thread_jobs(monkeypatch):
    """Make every output large and every slice short, and record the work that goes to threads."""
    jobs, submit = [], builder_threads._submit
    monkeypatch.setattr(builder_threads, "_submit", lambda *job: jobs.append(job) or submit(*job))
    for module in (cost, large_responses):
        monkeypatch.setattr(module, "LARGE_OUTPUT_BYTES", 0)
    monkeypatch.setattr(metering, "LOGPROBS_PER_SLICE", 40)
    monkeypatch.setattr(sliced_json, "VALUES_PER_CALL", 20)
    monkeypatch.setattr(sliced_json, "CHUNK_CHARS", 100)
    return jobs


def without_ids(body):
    return re.sub(r'"(id|item_id|created|created_at|completed_at)": ?[^,}]+', "", body)


@pytest.mark.parametrize(
    ("path", "content"),
    [
        (COMPLETIONS, {**ECHO, "prompt": [PROMPT, PROMPT[:50]], "n": 2, "return_token_ids": True}),
        (COMPLETIONS, {**ECHO, "max_tokens": 0}),
        (COMPLETIONS, {**ECHO, **IN_ONE_CHUNK, "max_tokens": 1}),
        (COMPLETIONS, {"prompt": "add", "n": 2, "max_tokens": 3, "use_beam_search": True}),
        (CHAT, {**CHAT_LOGPROBS, "n": 2, "prompt_logprobs": 2}),
        (CHAT, {**CHAT_LOGPROBS, **IN_ONE_CHUNK}),
        (f"{CHAT}/batch", {**CHAT_LOGPROBS, "messages": [MESSAGES] * 3}),
        (RESPONSES, RESPONSE_LOGPROBS),
        (RESPONSES, {**RESPONSE_LOGPROBS, "stream": True, "max_output_tokens": 1}),
        ("/v1/messages", {"messages": MESSAGES, "max_tokens": 1, "stream": True, "tools": [TOOL]}),
    ],
)
async def test_threads_build_what_vllm_builds(app, thread_jobs, path, content):
    content = {**content, "model": app.app.state.openai_serving_models.model_name()}
    status, expected = await app.post(path, content, budgeted=False)
    assert status == 200 and not thread_jobs and '"error":{' not in expected.replace(" ", "")
    status, body = await app.post(path, content)
    assert (status, without_ids(body)) == (200, without_ids(expected))
    assert thread_jobs


async def test_small_response_stays_on_the_event_loop(app, monkeypatch):
    monkeypatch.setattr(builder_threads, "_submit", None)
    assert (await app.post(COMPLETIONS, ECHO))[0] == 200


@pytest.mark.parametrize("stream", [False, True])
async def test_others_are_served_while_a_response_is_built(app, thread_jobs, monkeypatch, stream):
    loop, started, may_finish = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    build = OpenAIServingCompletion._create_completion_logprobs

    def build_slowly(*args, **kwargs):
        loop.call_soon_threadsafe(started.set)
        assert may_finish.wait(30)
        return build(*args, **kwargs)

    monkeypatch.setattr(OpenAIServingCompletion, "_create_completion_logprobs", build_slowly)
    large = asyncio.create_task(app.post(COMPLETIONS, {**ECHO, "stream": stream}))
    await started.wait()
    assert (await app.post(COMPLETIONS, {"prompt": "add", "max_tokens": 2}))[0] == 200
    assert not large.done()
    may_finish.set()
    assert "top_logprobs" in (await large)[1]


async def test_prompt_logprobs_are_converted_in_slices_outside_the_output_handler(app, thread_jobs, monkeypatch):
    calls, convert = [], LogprobsProcessor._update_prompt_logprobs

    def record(processor, tensors):
        calls.append((asyncio.current_task(), tensors.logprobs.numel()))
        convert(processor, tensors)

    monkeypatch.setattr(LogprobsProcessor, "_update_prompt_logprobs", record)
    await app.post(COMPLETIONS, ECHO)
    tasks, sizes = zip(*calls, strict=True)
    assert app.llm.output_handler not in tasks
    assert max(sizes) <= metering.LOGPROBS_PER_SLICE and sum(sizes) == 99 * 6


@pytest.fixture
def small_limit(monkeypatch):
    """Enough for about 80 tokens with their logprobs."""
    monkeypatch.setattr(cost, "MAX_HELD_BYTES", 1 << 20)


@pytest.mark.parametrize(
    ("path", "content"),
    [
        (COMPLETIONS, {"prompt": ["add"] * 20, "max_tokens": 2000}),
        (COMPLETIONS, {"prompt": "add", "n": 10, "max_tokens": 2000, "use_beam_search": True}),
        (CHAT, {**CHAT_LOGPROBS, "n": 2, "max_tokens": 2000}),
        (f"{CHAT}/batch", {**CHAT_LOGPROBS, "messages": [MESSAGES] * 3, "max_tokens": 2000}),
        (RESPONSES, {**RESPONSE_LOGPROBS, "max_output_tokens": 2000}),
        (RESPONSES, {**RESPONSE_LOGPROBS, "max_output_tokens": 2000, "stream": True}),
    ],
)
async def test_outputs_beyond_the_limit_end_the_request(app, small_limit, path, content):
    status, body = await app.post(path, content)
    assert status == (200 if content.get("stream") else 400) and "1 MiB" in body
    assert (await app.post(COMPLETIONS, {"prompt": "add", "max_tokens": 2}))[0] == 200
    assert not app.client.running and not app.llm.output_processor.request_states


async def test_stream_holds_only_what_its_client_has_not_read(app, small_limit):
    content, is_reading = {**CHAT_LOGPROBS, "max_tokens": 500, "stream": True}, asyncio.Event()
    kept = []

    class Reader:
        async def wait(self):
            states = app.llm.output_processor.request_states.values()
            kept.extend(len(state.logprobs_processor.logprobs) for state in states)

    _, body = await app.post(CHAT, content, is_reading=Reader())
    assert body.count('"top_logprobs"') == 500 and max(kept) < 10
    stalled = asyncio.create_task(app.post(CHAT, content, is_reading=is_reading))
    await asyncio.wait_for(app.client.aborted.wait(), 30)
    is_reading.set()
    assert "1 MiB" in (await stalled)[1]


async def test_completed_beams_count_with_their_prompt(app, small_limit, monkeypatch):
    content = {"prompt": PROMPT * 19, "n": 2, "max_tokens": 30, "use_beam_search": True}
    assert (await app.post(COMPLETIONS, content))[0] == 200
    monkeypatch.setattr(app.llm.renderer, "get_eos_token_id", lambda: 44)  # always among the top tokens
    assert (await app.post(COMPLETIONS, content))[0] == 400


@pytest.mark.parametrize("stream", [False, True])
async def test_request_is_aborted_when_its_client_leaves(app, thread_jobs, stream):
    content = {**CHAT_LOGPROBS, "n": 2, "max_tokens": 2000, "stream": stream}
    await app.post(CHAT, content, disconnect=app.client.has_work)
    await asyncio.wait_for(app.client.aborted.wait(), 30)
    assert not app.client.running and not app.llm.output_processor.request_states


@pytest.mark.parametrize(
    ("path", "content"), [(COMPLETIONS, {"prompt": ["add"] * 3}), (f"{CHAT}/batch", {"messages": [MESSAGES] * 3})]
)
async def test_event_loop_runs_between_the_prompts_of_a_list(app, monkeypatch, path, content):
    loop, generate, calls = asyncio.get_running_loop(), app.llm.generate, []

    def record(*args, **kwargs):
        calls.append("prompt")
        loop.call_soon(calls.append, "other client")
        return generate(*args, **kwargs)

    monkeypatch.setattr(cost, "TIME_SLICE_S", 0)
    monkeypatch.setattr(app.llm, "generate", record)
    assert (await app.post(path, {**content, "max_tokens": 1}))[0] == 200
    assert calls == ["prompt", "other client"] * 3
