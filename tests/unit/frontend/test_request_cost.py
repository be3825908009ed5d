"""Whatever vLLM copies per prompt or choice counts against one limit, and many copies do not block the event loop."""

import asyncio
import contextlib
import gc
from unittest.mock import Mock

import httpx
import pytest
from starlette.responses import JSONResponse

from elastic_daemon.frontend.middleware.cost_gate import CostGate
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY
from elastic_daemon.frontend.requests.cost import (
    CURRENT_BUDGET,
    MAX_HELD_BYTES,
    MAX_REQUEST_ID_CHARS,
    TIME_SLICE_S,
    RequestBudget,
    estimate_bytes,
)

MIB = "r" * 2**20
MESSAGES = [{"role": "user", "content": "hello"}]


async def post(content, headers=None):
    """Return the gate's response. An accepted request reports whether its budget is metered."""

    async def route(scope, receive, send):
        await JSONResponse({"budget": getattr(CURRENT_BUDGET.get(), "is_metered", False)})(scope, receive, send)

    async def app(scope, receive, send):
        await CostGate(route)({**scope, PARSED_BODY_KEY: content}, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as http:
        return await http.post("/v1/completions", headers=headers)


@pytest.mark.parametrize(
    "copies",
    [
        {"prompt": "a", "n": 512},
        {"prompt": "a", "n": "512.0"},
        {"prompt": ["a"] * 512},
        {"prompt": [[1]] * 32, "n": 16},
        {"prompt": ["a"] * 64, "n": 8, "use_beam_search": True},
        {"prompt_embeds": ["a"] * 512},
        {"messages": MESSAGES, "n": 512},
        {"messages": [MESSAGES] * 512},
    ],
    ids=["n", "n_as_text", "prompts", "both", "beams", "embeddings", "chat", "batch"],
)
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("vllm_xargs", {"a": MIB}),
        ("vllm_xargs", {MIB: 1}),
        ("cache_salt", MIB),
        ("stop", [MIB]),
        ("allowed_token_ids", [7] * 30_000),
        ("logit_bias", dict.fromkeys(map(str, range(10_000)), 1)),
        ("a_future_field", {"nested": [[{}] * 10_000]}),
    ],
    ids=["xargs", "xargs_key", "salt", "stop", "ids", "bias", "unknown"],
)
async def test_every_field_counts_per_prompt_and_choice(copies, name, value):
    assert (await post(copies)).json() == {"budget": True}
    assert (await post({"prompt": "a", "n": 2, name: value})).is_success
    response = await post({**copies, name: value})
    assert response.status_code == 400 and name in response.json()["error"]["message"]


@pytest.mark.parametrize(
    "content",
    [
        {"prompt": "a", "n": 512, MIB: 1},
        {"prompt": "a", "n": 512, **{f"field{index}": "r" * 2**14 for index in range(64)}},
        {"prompt": MIB, "n": 512},
        {"messages": [{"role": MIB}], "n": 512},
        {"messages": [MESSAGES] * 512, "prompt": MIB},
        {"prompt": "a", "n": 64, "stop": MIB + "\U0001f600"},
        {"prompt": "\x01" * 2**20, "n": 64},
    ],
    ids=["name", "sum", "prompt", "role", "ignored_prompt", "wide_text", "escapes"],
)
async def test_expensive_request_gets_a_short_error(content):
    response = await post(content)
    assert response.status_code == 400 and len(response.content) < 500


async def test_headers_count():
    headers = {"tracestate": "r" * 60_000}
    assert (await post({"prompt": "a", "n": 16}, headers)).is_success
    assert (await post({"prompt": "a", "n": 4096}, headers)).status_code == 400


@pytest.mark.parametrize(("extra", "status"), [(0, 200), (1, 400)])
async def test_request_id_is_limited_even_with_one_choice(extra, status):
    request_id = "r" * (MAX_REQUEST_ID_CHARS + extra)
    assert (await post({"input": "a", "request_id": request_id})).status_code == status
    assert (await post({"input": "a"}, {"X-Request-Id": request_id})).status_code == status


@pytest.mark.parametrize(
    "content",
    [
        {"prompt": [7] * 1_000_000, "n": 8},
        {"messages": [{"role": "user", "content": [{"image_url": {"url": 16 * MIB}}]}], "n": 8},
        {"messages": [{"role": "user", "content": 63 * MIB}], "n": 2},
        {"prompt": ["r" * 60_000] * 1024, "n": 2},
        {"prompt": ["a"] * 1024, "n": 4, "logit_bias": dict.fromkeys(map(str, range(100)), 1), "stop": ["a", "b"]},
        {"prompt": "a", "n": [], "bad_words": [1], "request_id": 1},
        ["not an object"],
    ],
    ids=["tokens", "image", "largest_body", "long_prompts", "short_prompts", "wrong_types", "list"],
)
async def test_large_or_invalid_requests_reach_vllm(content):
    assert (await post(content)).is_success


async def test_single_choice_does_not_inherit_a_budget():
    await post({"prompt": "a", "n": 2})
    assert (await post({"prompt": "a"})).json() == {"budget": False}


def test_estimate_grows_with_every_kind_of_value():
    for value in (1, 0.5, None, True, "", [], {}):
        assert estimate_bytes({"a": [value, value]}) > estimate_bytes({"a": [value]})


def test_processed_prompts_add_up():
    with contextlib.closing(RequestBudget(prompts=3, choices=1)) as budget:
        assert [budget.charge_prompt(MAX_HELD_BYTES // 2) is None for _ in range(3)] == [True, True, False]


def test_certain_outputs_are_refused_early_but_charged_once():
    budget = RequestBudget(prompts=2, choices=1)
    assert budget.charge_prompt(0, MAX_HELD_BYTES) is None
    assert budget.charge(MAX_HELD_BYTES) is None
    assert budget.charge_prompt(0, 1) is not None


def test_later_beam_search_steps_are_free():
    budget = RequestBudget(prompts=1, choices=17)
    assert all(budget.charge_prompt(MAX_HELD_BYTES) is None for _ in range(100))


@pytest.mark.parametrize(("prompts", "choices"), [(1, 60), (60, 1), (10, 6)])
@pytest.mark.parametrize(("slices_per_copy", "per_iteration"), [(0.0, 60), (0.3, 4), (1.5, 1)])
async def test_request_yields_after_each_time_slice(prompts, choices, slices_per_copy, per_iteration):
    submitted = []
    budget = RequestBudget(prompts, choices, clock=lambda: len(submitted) * slices_per_copy * TIME_SLICE_S)

    async def submit(prompt):
        for _ in range(choices):
            await budget.wait_for_time_slice()
            submitted.append(prompt)

    tasks, steps = asyncio.gather(*map(submit, range(prompts))), []
    while not tasks.done():
        before = len(submitted)
        await asyncio.sleep(0)
        steps.append(len(submitted) - before)
    assert max(steps) == per_iteration
    assert sorted(submitted) == [prompt for prompt in range(prompts) for _ in range(choices)]


async def test_slow_step_is_followed_by_a_pause(monkeypatch):
    now, pauses = [0.0], []
    budget = RequestBudget(2, 1, clock=lambda: now[0])
    await budget.wait_for_time_slice()
    now[0] = 3 + TIME_SLICE_S
    with monkeypatch.context() as patched:
        patched.setattr(asyncio, "get_running_loop", lambda: Mock(call_later=lambda *call: pauses.append(call)))
        await asyncio.sleep(0)
    ((seconds, resume),) = pauses
    waiting = asyncio.create_task(budget.wait_for_time_slice())
    await asyncio.sleep(0)
    assert seconds == pytest.approx(3) and not waiting.done()
    resume()
    await waiting


def test_full_collections_wait_until_the_last_large_request_ends():
    original, budgets = gc.get_threshold(), [RequestBudget(2, 1), RequestBudget(2, 1)]
    for budget in budgets:
        budget.charge(MAX_HELD_BYTES)
    thresholds = []
    for budget in budgets:
        budget.close()
        budget.charge(1)
        thresholds.append(gc.get_threshold()[2])
    gc.set_threshold(*original)
    assert thresholds[0] > thresholds[1]
