"""The operator routes, with a real controller and simulated ranks."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from datetime import datetime

import httpx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_daemon.api import operation_tracker
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.request_bodies import MAX_BODY_BYTES
from tests.support.messages import numbers_in
from tests.unit.api.fake_control_plane import GPU, FakeControlPlane
from tests.unit.api.operator_client import make_client, message, scale

ACTIONS = ("drain", "exclude", "release")


@pytest.fixture
def plane() -> FakeControlPlane:
    return FakeControlPlane()


@pytest.fixture
async def client(plane: FakeControlPlane) -> AsyncIterator[httpx.AsyncClient]:
    async with make_client(plane) as client:
        yield client


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5):
        while not condition():
            await asyncio.sleep(0)


async def test_scale_down_and_up(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    for size, ranks in ((3, [0, 1, 2]), (6, [0, 1, 2, 3, 4, 5]), (2, [0, 1])):
        response = await scale(client, size, drain_timeout=60)
        assert response.status_code == 200
        body = response.json()
        assert set(body) == {"message", "operation_id", "data_parallel_size"}
        assert body["data_parallel_size"] == size
        assert plane.active == ranks
    assert plane.stored == [3, 6, 2]


async def test_retire_ranks_selects_the_leaving_ranks(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    assert (await scale(client, 2, retire_ranks=[0, 2])).status_code == 200
    assert plane.active == [1, 3]


async def test_scale_to_the_current_size(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    response = await scale(client, 4)
    assert (response.status_code, response.json()["data_parallel_size"]) == (200, 4)
    assert plane.active == [0, 1, 2, 3]


async def test_scale_without_waiting(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.auto_reply = False
    response = await scale(client, 3, wait=False)
    assert response.status_code == 200
    id_ = response.json()["operation_id"]
    assert response.json()["data_parallel_size"] == 3
    running = (await client.get(f"/operations/{id_}")).json()
    assert (running["state"], running["ended"], running["error"]) == ("running", None, None)
    assert running["progress"] == {"from": 4, "to": 3, "active": 4}, "the leaving rank still serves"
    plane.resume()
    done = (await client.get(f"/operations/{id_}")).json()
    assert (done["state"], done["phase"], numbers_in(done["message"])) == ("done", "done", [3])
    assert done["ranks"] == [3]
    assert datetime.fromisoformat(done["ended"]) >= datetime.fromisoformat(done["started"])


async def test_scale_waits_for_completion(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.auto_reply = False
    waiting = asyncio.create_task(scale(client, 3))
    await wait_until(lambda: plane.operations.is_busy)
    assert (await client.post("/is_scaling_elastic_ep")).json()["is_scaling_elastic_ep"] is True
    assert not waiting.done()
    plane.resume()
    assert (await waiting).status_code == 200
    assert (await client.post("/is_scaling_elastic_ep")).json()["is_scaling_elastic_ep"] is False


async def scaling_status(client):
    body = (await client.post("/is_scaling_elastic_ep")).json()
    assert list(body) == ["is_scaling_elastic_ep", "phase", "epoch", "error", "requested_data_parallel_size"]
    return tuple(body.values())


async def test_scaling_status_follows_the_running_or_last_operation(plane, client):
    assert await scaling_status(client) == (False, "idle", None, None, None)
    plane.auto_reply = False
    operation = (await scale(client, 3, wait=False)).json()["operation_id"]
    assert (await scale(client, 2)).status_code == 409
    assert await scaling_status(client) == (True, "preparing", operation, None, 3)
    plane.resume()
    assert (await client.post("/ranks/9/drain")).status_code == 400
    assert await scaling_status(client) == (False, "completed", operation, None, 3), "rejections do not count"


async def test_scaling_status_is_committing_while_the_group_changes(plane, client):
    plane.auto_reply = False
    operation = (await scale(client, 3, wait=False)).json()["operation_id"]
    for phase in ("quiescing", "fencing", "regrouping", "resuming"):
        plane.operations.update(replace(plane.operations.get(operation), phase=phase))
        assert await scaling_status(client) == (True, "committing", operation, None, 3)


async def test_scaling_status_has_the_error_of_a_failed_operation(plane, client):
    plane.auto_reply = False
    operation = (await scale(client, 3, wait=False, drain_timeout=5)).json()["operation_id"]
    plane.tick(5)
    error = (await client.get(f"/operations/{operation}")).json()["error"]
    assert error and await scaling_status(client) == (False, "failed", operation, error, 3)


async def test_concurrent_operation_returns_409(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.auto_reply = False
    running = (await scale(client, 3, wait=False)).json()["operation_id"]
    busy = await scale(client, 2)
    assert busy.status_code == 409
    assert running in message(busy)
    assert busy.json()["operation_id"] == running
    plane.resume()
    assert (await scale(client, 2)).status_code == 200


async def test_timeout_returns_408(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.auto_reply = False
    waiting = asyncio.create_task(scale(client, 3, drain_timeout=5))
    await wait_until(lambda: plane.operations.is_busy)
    plane.tick(5)
    late = await waiting
    assert late.status_code == 408
    assert 5 in numbers_in(message(late))
    plane.resume()
    assert plane.active == [0, 1, 2, 3]
    operation = (await client.get(f"/operations/{late.json()['operation_id']}")).json()
    assert operation["state"] == "timed out"
    assert operation["error"] == operation["message"] == message(late)


async def test_failed_operation_is_rolled_back(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.auto_reply = False
    waiting = asyncio.create_task(scale(client, 2))
    await wait_until(lambda: plane.operations.is_busy)
    plane.lose(0)
    plane.lose(1)
    plane.resume()
    failed = await waiting
    assert failed.status_code == 500
    assert 2 in numbers_in(message(failed)) and "expert" in message(failed), "the minimum number of ranks"
    assert plane.active == [2, 3]


@pytest.mark.parametrize(
    ("body", "pattern"),
    [
        (b"", "new_data_parallel_size .*required"),
        (b"{", "JSON"),
        (b"\xff\xfe", "JSON"),
        (b'{"new_data_parallel_size": 3}}', "JSON"),
        (b"[3]", r"object.* \[3\]"),
        (b"3", "object.* 3"),
        (b"null", "object.* None"),
        (b"{}", "new_data_parallel_size .*required"),
        (b'{"new_data_parallel_size": null}', "new_data_parallel_size: .*integer.* None"),
        (b'{"new_data_parallel_size": "3"}', "new_data_parallel_size: .*integer.* '3'"),
        (b'{"new_data_parallel_size": true}', "new_data_parallel_size: .*integer.* True"),
        (b'{"new_data_parallel_size": 3.0}', "new_data_parallel_size: .*integer"),
        (b'{"new_data_parallel_size": 3.5}', "new_data_parallel_size: .*integer"),
        (b'{"new_data_parallel_size": [3]}', r"new_data_parallel_size: .*integer.* \[3\]"),
        (b'{"new_data_parallel_size": 0}', "new_data_parallel_size: .*greater.* 0.* 0"),
        (b'{"new_data_parallel_size": -1}', "new_data_parallel_size: .*greater.* 0.* -1"),
        (b'{"new_data_parallel_size": 7}', "new_data_parallel_size .* 6.* 7.*--max-ranks"),
        (b'{"new_data_parallel_size": 1}', "new_data_parallel_size .* 2.* 1.*expert"),
        (b'{"new_data_parallel_size": ' + b"9" * 4000 + b"}", "new_data_parallel_size .* 6.* 999"),
        (b'{"new_data_parallel_size": ' + b"9" * 5000 + b"}", "JSON.*range"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": 0}', "drain_timeout: .*greater.* 0.* 0"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": -5}', "drain_timeout: .*greater.* 0"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": "60"}', "drain_timeout: .*number"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": true}', "drain_timeout: .*number"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": null}', "drain_timeout: .*number"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": NaN}', "drain_timeout"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": 1e999}', "drain_timeout"),
        (b'{"new_data_parallel_size": 3, "drain_timeout": 1e6}', "drain_timeout: .*86400"),
        (b'{"new_data_parallel_size": 3, "wait": 1}', "wait: .*boolean.* 1"),
        (b'{"new_data_parallel_size": 3, "wait": "yes"}', "wait: .*boolean.* 'yes'"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": 3}', "retire_ranks: .*array.* 3"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": ["3"]}', r"retire_ranks\[0\]: .*integer"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": [true]}', r"retire_ranks\[0\]: .*integer"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": [-1]}', r"retire_ranks\[0\]: .*greater"),
        (b'{"new_data_parallel_size": 2, "retire_ranks": [3, 3]}', "retire_ranks .* 3 .*once"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": [9]}', r"retire_ranks.*\b9\b"),
        (b'{"new_data_parallel_size": 3, "retire_ranks": [2, 3]}', "retire_ranks"),
        (b'{"new_data_parallel_size": 2, "retire_ranks": [3]}', "retire_ranks"),
        (b'{"new_data_parallel_size": 5, "retire_ranks": [3]}', "retire_ranks"),
        (b'{"new_data_parallel_size": 3, "retire": [3]}', r"\bretire\b.*drain_timeout, wait, new_data_parallel_size"),
        (b'{"new_data_parallel_size": 3, "\\u0000\\n": 1}', r"'\\x00\\n'.*drain_timeout"),
    ],
)
async def test_invalid_scale_bodies(
    plane: FakeControlPlane, client: httpx.AsyncClient, body: bytes, pattern: str
) -> None:
    response = await client.post("/scale_elastic_ep", content=body)
    assert response.status_code == 400
    assert re.search(pattern, message(response))
    assert len(message(response)) < 500
    assert plane.active == [0, 1, 2, 3]


async def test_large_body_returns_413(client: httpx.AsyncClient) -> None:
    response = await client.post("/scale_elastic_ep", content=b" " * (MAX_BODY_BYTES + 1))
    assert response.status_code == 413


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=8,
)
NAMES = st.sampled_from(["new_data_parallel_size", "drain_timeout", "retire_ranks", "wait", "enabled"])
NEARLY_VALID = st.dictionaries(NAMES, JSON | st.integers(0, 8) | st.lists(st.integers(0, 8), max_size=3), max_size=5)
PATHS = st.sampled_from(["/scale_elastic_ep", "/automation", *(f"/ranks/1/{action}" for action in ACTIONS)])


@pytest.mark.long
def test_no_body_causes_a_500() -> None:
    app = make_control_app(FakeControlPlane())

    async def post(path: str, body: bytes) -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
            return await client.post(path, content=body)

    @given(
        path=PATHS, body=st.binary(max_size=64) | (JSON | NEARLY_VALID).map(lambda value: json.dumps(value).encode())
    )
    @settings(max_examples=100)
    def check(path: str, body: bytes) -> None:
        response = asyncio.run(post(path, body))
        assert response.status_code in (200, 400)
        if response.status_code == 400:
            message(response)

    check()


@pytest.mark.parametrize("path", ["/scale_elastic_ep", *(f"/ranks/1/{action}" for action in ACTIONS)])
async def test_operations_return_503_while_starting_or_stopping(
    plane: FakeControlPlane, client: httpx.AsyncClient, path: str
) -> None:
    body = {"new_data_parallel_size": 3} if path == "/scale_elastic_ep" else {}
    plane.operations.close("test reason")
    stopping = await client.post(path, json=body)
    assert (stopping.status_code, message(stopping)) == (503, "test reason")
    plane.controller = None
    starting = await client.post(path, json=body)
    assert starting.status_code == 503 and "starting" in message(starting)


async def test_operation_that_never_ends_returns_500(
    plane: FakeControlPlane, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operation_tracker, "ROLLBACK_GRACE_S", 0.01)
    plane.auto_reply = False
    response = await scale(client, 3, drain_timeout=0.01)  # the controller's simulated clock does not advance
    assert response.status_code == 500
    assert plane.operations.get(response.json()["operation_id"]).phase in message(response)


async def test_operations_are_listed(client: httpx.AsyncClient) -> None:
    assert (await client.get("/operations")).json() == []
    first = (await scale(client, 3)).json()["operation_id"]
    refused = (await scale(client, 2, retire_ranks=[5])).json()["operation_id"]
    listed = (await client.get("/operations")).json()
    assert [(operation["id"], operation["state"]) for operation in listed] == [(first, "done"), (refused, "invalid")]
    assert listed[0] == {**(await client.get(f"/operations/{first}")).json(), "seconds": listed[0]["seconds"]} | {
        name: listed[0][name] for name in ("started", "ended")
    }


async def test_unknown_operation_returns_404(client: httpx.AsyncClient) -> None:
    response = await client.get("/operations/op-12345678")
    assert response.status_code == 404
    assert "op-12345678" in message(response)


@pytest.mark.parametrize("action", ["drain", "exclude"])
async def test_rank_is_removed_and_released(plane: FakeControlPlane, client: httpx.AsyncClient, action: str) -> None:
    gone = await client.post(f"/ranks/2/{action}")
    assert (gone.status_code, set(gone.json())) == (200, {"message", "operation_id", "data_parallel_size"})
    assert plane.active == [0, 1, 3]
    operation = (await client.get(f"/operations/{gone.json()['operation_id']}")).json()
    assert (operation["kind"], operation["ranks"], operation["state"]) == (action, [2], "done")
    back = await client.post("/ranks/2/release", json={"drain_timeout": 10, "wait": True})
    assert back.status_code == 200
    assert plane.active == [0, 1, 2, 3]


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("rank", ["9", "999999", "-1", "x", "1.5", "0x1", "1234567", "²"])
async def test_invalid_rank(plane: FakeControlPlane, client: httpx.AsyncClient, rank: str, action: str) -> None:
    response = await client.post(f"/ranks/{rank}/{action}")
    assert response.status_code == 400
    assert "rank" in message(response)
    assert plane.active == [0, 1, 2, 3]


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("body", [b"[]", b"{", b'{"drain_timeout": 0}', b'{"force": true}'])
async def test_invalid_rank_action_bodies(
    plane: FakeControlPlane, client: httpx.AsyncClient, action: str, body: bytes
) -> None:
    response = await client.post(f"/ranks/1/{action}", content=body)
    assert response.status_code == 400
    message(response)
    assert plane.active == [0, 1, 2, 3]


async def test_rank_needed_for_the_experts_cannot_be_removed(
    plane: FakeControlPlane, client: httpx.AsyncClient
) -> None:
    await scale(client, 2)
    for action in ("drain", "exclude"):
        response = await client.post(f"/ranks/0/{action}")
        assert response.status_code == 400
        assert 2 in numbers_in(message(response)) and "expert" in message(response), "the minimum number of ranks"
    assert plane.active == [0, 1]


@pytest.mark.parametrize("name", [GPU, GPU.upper(), GPU[:12].upper(), GPU[:12].lower()])
async def test_release_gpu(plane: FakeControlPlane, client: httpx.AsyncClient, name: str) -> None:
    response = await client.post(f"/gpus/{name}/release")
    assert (response.status_code, response.json()["gpu"]) == (200, GPU)
    assert plane.released == [GPU]
    unknown = await client.post("/gpus/GPU-2/release")
    assert unknown.status_code == 404 and "GPU-2" in message(unknown)


async def test_automation(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    assert plane.controller is not None
    for enabled in (False, True):
        response = await client.post("/automation", json={"enabled": enabled})
        assert (response.status_code, response.json()) == (200, {"enabled": enabled})
        assert (await client.get("/automation")).json() == {"enabled": enabled}
        assert plane.controller.automation_enabled is enabled


@pytest.mark.parametrize("body", [b"", b"{}", b"true", b'{"enabled": 1}', b'{"enabled": "off"}', b'{"enabled": null}'])
async def test_invalid_automation_bodies(plane: FakeControlPlane, client: httpx.AsyncClient, body: bytes) -> None:
    response = await client.post("/automation", content=body)
    assert response.status_code == 400
    assert message(response)
    assert plane.automation


@pytest.mark.parametrize(("body", "patient"), [({}, True), ({"drain_timeout": 120}, False)])
async def test_only_the_default_timeout_is_extensible(plane, client, monkeypatch, body, patient):
    commands, submit = [], plane.operations.submit
    monkeypatch.setattr(
        plane.operations, "submit", lambda command, wait: commands.append(command) or submit(command, wait)
    )
    await scale(client, 3, **body)
    assert [(command.timeout_s, command.patient) for command in commands] == [(120.0, patient)]
