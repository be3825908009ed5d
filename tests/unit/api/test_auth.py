"""Authorization for each combination of listen address, key, method, Origin and Host."""

import itertools
from dataclasses import replace
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from elastic_daemon.api.auth import AuthMiddleware, AuthRules, make_auth_rules
from elastic_daemon.api.listeners import is_loopback
from elastic_daemon.api.paths import ADAPTER_PATHS
from elastic_daemon.settings.schema import Settings

PATHS = ("/health", "/livez", "/readyz", "/metrics", "/events", "/experts", "/v1/completions", "/tokenize", "/docs")
OPERATION_PATHS = (
    "/scale_elastic_ep",
    "/ranks/1/drain",
    "/ranks/1/exclude",
    "/ranks/1/release",
    "/ranks/1/whatever",
    "/gpus/GPU-1/release",
    "/automation",
    "/autoscale",
    "/operations/op-1",
)
DASHBOARD_PATHS = ("/dashboard", "/dashboard/main.js", "/dashboard/no-such-file")
NON_DASHBOARD_PATHS = (
    "/dashboard/",
    "/dashboard/a/b",
    "/dashboard/../events",
    "/dashboard/..",
    "/dashboardx",
)
OPERATOR_READS = (
    "/placement",
    "/recoveries",
    "/totals",
    "/operations",
    "/operations/op-1",
    "/automation",
    "/autoscale",
    "/ranks/1/drain",
)


@pytest.fixture(autouse=True)
def callers_by_address(monkeypatch):
    """These requests have no socket. test_local_caller.py has real ones."""

    async def find_objection(scope):
        return None if is_loopback(scope.get("client", ("127.0.0.1",))[0]) else "it is remote"

    monkeypatch.setattr("elastic_daemon.api.auth.find_caller_objection", find_objection)


def client(rules: AuthRules, local: bool = False) -> httpx.AsyncClient:
    """Return a client that is on another machine, unless the port is on loopback or `local` is set."""

    async def endpoint(request: Request) -> JSONResponse:
        return JSONResponse({"status": "ok", "secret": "layout"})

    methods = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"]
    app = AuthMiddleware(Starlette(routes=[Route("/{path:path}", endpoint, methods=methods)]), rules)
    caller = ("127.0.0.1" if local or rules.loopback else "192.0.2.1", 1)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=caller), base_url="http://localhost")


async def statuses(rules: AuthRules, key: str | None = None) -> dict[str, int]:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with client(rules) as http:
        return {path: (await http.get(path, headers=headers)).status_code for path in PATHS}


async def test_with_keys_only_probes_are_open() -> None:
    rules = AuthRules(("one", "two"), loopback=True)
    public = {"/health", "/livez", "/readyz", "/metrics"}
    assert await statuses(rules) == {path: 200 if path in public else 401 for path in PATHS}
    assert await statuses(rules, "wrong") == await statuses(rules)
    assert set((await statuses(rules, "two")).values()) == {200}


PREFLIGHT = {
    "Origin": "https://chat.example",
    "Access-Control-Request-Method": "POST",
    "Access-Control-Request-Headers": "authorization",
}


async def test_cors_preflight_needs_no_key() -> None:
    """A preflight carries no credentials by definition. vLLM's key check also lets it through."""

    async def completed(_: Request) -> JSONResponse:
        return JSONResponse({})

    app = Starlette(routes=[Route("/{path:path}", completed, methods=["GET", "POST", "OPTIONS"])])
    app.add_middleware(CORSMiddleware, allow_origins=["*"], allow_methods=["*"], allow_headers=["*"])
    guarded = AuthMiddleware(app, AuthRules(("one",), loopback=False, admin_key="two"))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(guarded), base_url="http://test") as http:
        for path in ("/v1/completions", "/v1/chat/completions", "/v1/models"):
            preflight = await http.options(path, headers=PREFLIGHT)
            assert preflight.status_code == 200
            assert preflight.headers["access-control-allow-origin"] == "*"
            assert (await http.post(path, headers=PREFLIGHT)).status_code == 401, "only OPTIONS is a preflight"
        for missing in PREFLIGHT.keys() - {"Access-Control-Request-Headers"}:
            incomplete = {name: value for name, value in PREFLIGHT.items() if name != missing}
            assert (await http.options("/v1/completions", headers=incomplete)).status_code == 401
        for path in ("/events", "/experts", "/experts/verify", "/automation", "/ranks/1/drain", "/operations/op-1"):
            assert (await http.options(path, headers=PREFLIGHT)).status_code == 401, path


async def test_health_without_a_key_has_only_the_status() -> None:
    async with client(AuthRules(("one",), loopback=True)) as http:
        assert (await http.get("/health")).json() == {"status": "ok"}
        authenticated = await http.get("/health", headers={"Authorization": "bearer one"})
        assert authenticated.json() == {"status": "ok", "secret": "layout"}


async def test_control_routes_need_a_key_on_a_public_address() -> None:
    assert set((await statuses(AuthRules((), loopback=True))).values()) == {200}
    reachable = await statuses(AuthRules((), loopback=False))
    assert {path for path, status in reachable.items() if status == 403} == {"/events", "/experts"}


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.8.8.8", True), ("::1", True), ("localhost", True), ("0.0.0.0", False), ("::", False)],
)
def test_loopback(host: str, loopback: bool) -> None:
    assert is_loopback(host) is loopback


def test_malformed_authorization_is_rejected() -> None:
    rules = AuthRules(("one",), loopback=True)
    for authorization in (None, "", "one", "Basic one", "Bearer", "Bearer "):
        assert not rules.has_key(authorization)


async def test_x_api_key_header_works_except_for_admin_routes() -> None:
    rules = AuthRules(("one",), loopback=True)
    for headers, status in (
        ({"X-Api-Key": "one"}, 200),
        ({"X-Api-Key": "two"}, 401),
        ({"X-Api-Key": "one", "Authorization": "Bearer two"}, 401),
    ):
        assert (await send_request(rules, "GET", "/v1/models", headers)).status_code == status, headers
    assert await operation_status(rules, X_Api_Key="one") == 401


API_KEY, ADMIN_KEY = "api-key", "admin-key"
JSON = {"Content-Type": "application/json"}
LOOPBACK_HOSTS = ("localhost", "localhost:8000", "LOCALHOST:8000", "127.0.0.1:8000", "127.1.2.3", "[::1]:8000", "[::1]")
OTHER_HOSTS = ("gpu-host:8000", "10.0.0.1:8000", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example")


async def operation_status(
    rules: AuthRules, path: str = "/scale_elastic_ep", method: str = "POST", **headers: str
) -> int:
    return (await send_request(rules, method, path, {**JSON, **_headers(headers)})).status_code


async def send_request(rules: AuthRules, method: str, path: str, headers: dict[str, str]) -> httpx.Response:
    async with client(rules) as http:
        return await http.request(method, path, headers=headers)


def _headers(names: dict[str, str]) -> dict[str, str]:
    return {name.replace("_", "-").title(): value for name, value in names.items()}


def expected(rules: AuthRules, key: str | None, host: str, origin: str | None, content_type: str | None) -> int:
    """An independent implementation of the rules in docs/security.md."""
    loopback_host = host in LOOPBACK_HOSTS
    needed = [rules.admin_key] if rules.admin_key is not None else list(rules.keys)
    if key in rules.keys:
        return 403
    if needed and key not in needed:
        return 401
    if not needed and not loopback_host:
        return 403
    if origin is not None and origin != f"http://{host}":
        return 403
    return 200 if content_type in ("application/json", "application/json; charset=utf-8") else 415


@pytest.mark.long
@pytest.mark.parametrize("loopback", [True, False])
@pytest.mark.parametrize("keys", [(), (API_KEY,)])
@pytest.mark.parametrize("admin_key", [None, ADMIN_KEY])
async def test_operation_authorization_matrix(loopback: bool, keys: tuple[str, ...], admin_key: str | None) -> None:
    rules = AuthRules(keys, loopback, admin_key)
    seen = set()
    async with client(rules, local=True) as http:
        for key, host, origin_kind, content_type in itertools.product(
            (None, API_KEY, ADMIN_KEY, "wrong"),
            ("localhost:8000", "127.0.0.1:8000", "gpu-host:8000", "evil.example"),
            (None, "same", "http://evil.example:1", "http://localhost:3000", "null"),
            (None, "application/json", "application/json; charset=utf-8", "text/plain"),
        ):
            origin = f"http://{host}" if origin_kind == "same" else origin_kind
            headers = {"Host": host}
            headers |= {"Authorization": f"Bearer {key}"} if key else {}
            headers |= {"Origin": origin} if origin else {}
            headers |= {"Content-Type": content_type} if content_type else {}
            required = 403 if origin and origin_kind != "same" else None
            for method, path in (("POST", "/scale_elastic_ep"), ("POST", "/ranks/1/drain"), ("DELETE", "/automation")):
                status = (await http.request(method, path, headers=headers)).status_code
                assert status == expected(rules, key, host, origin, content_type), (method, path, headers)
                assert required is None or status in (401, 403)
                seen.add(status)
    assert seen == ({403} if keys and not admin_key else {200, 403, 415}) | ({401} if keys or admin_key else set())


@pytest.mark.parametrize("path", OPERATION_PATHS)
async def test_every_operation_path_is_protected(path: str) -> None:
    assert await operation_status(AuthRules((), loopback=False), path) == 403
    assert await operation_status(AuthRules((API_KEY,), False), path, authorization=f"Bearer {API_KEY}") == 403
    keyed = AuthRules((API_KEY,), loopback=False, admin_key=ADMIN_KEY)
    assert await operation_status(keyed, path) == 401
    assert await operation_status(keyed, path, authorization=f"Bearer {API_KEY}") == 403
    assert await operation_status(keyed, path, authorization=f"Bearer {ADMIN_KEY}") == 200
    for method in ("PUT", "DELETE", "PATCH"):
        assert await operation_status(keyed, path, method) == 401


@pytest.mark.parametrize("path", [*OPERATION_PATHS, *ADAPTER_PATHS, "/reload", "/diagnostics", "/experts/verify"])
@pytest.mark.parametrize("rules", [AuthRules((API_KEY,), True), AuthRules((), True, has_gateway_key=True)])
async def test_any_key_closes_admin_routes_to_local_callers(rules: AuthRules, path: str) -> None:
    assert await operation_status(rules, path, authorization=f"Bearer {API_KEY}") == 403
    assert await operation_status(replace(rules, admin_key=ADMIN_KEY), path, authorization=f"Bearer {ADMIN_KEY}") == 200


@pytest.mark.parametrize("rules", [AuthRules((), False, ADMIN_KEY), AuthRules((), False, has_gateway_key=True)])
async def test_any_key_hides_the_state_from_local_callers_on_a_public_address(rules: AuthRules) -> None:
    async with client(rules, local=True) as http:
        assert [(await http.get(path)).status_code for path in ("/events", "/readyz")] == [403, 200]


def test_the_gateway_key_counts_as_a_key() -> None:
    assert make_auth_rules(Settings()).is_keyless
    assert not make_auth_rules(Settings().with_gateway_secret("secret")).is_keyless


@pytest.mark.parametrize("host", LOOPBACK_HOSTS)
async def test_loopback_host_header_is_accepted(host: str) -> None:
    assert await operation_status(AuthRules((), loopback=True), host=host) == 200


@pytest.mark.parametrize("host", [*OTHER_HOSTS, "", "evil@127.0.0.1", "[::1", "localhost:x@evil", "2130706433", "::"])
async def test_other_host_headers_need_a_key(host: str) -> None:
    assert await operation_status(AuthRules((), loopback=True), host=host) == 403
    bearer = f"Bearer {ADMIN_KEY}"
    assert (
        await operation_status(AuthRules((), loopback=True, admin_key=ADMIN_KEY), host=host, authorization=bearer)
        == 200
    )


@pytest.mark.parametrize(
    "origin",
    ["http://evil.example", "https://evil.example", "null", "", "file://", "localhost:8000", "ws://localhost:8000"],
)
async def test_foreign_origin_is_rejected(origin: str) -> None:
    assert await operation_status(AuthRules((), loopback=True), host="localhost:8000", origin=origin) == 403


@pytest.mark.parametrize("origin", ["http://localhost:8000", "https://localhost:8000", "HTTP://LocalHost:8000"])
async def test_same_origin_is_accepted(origin: str) -> None:
    assert await operation_status(AuthRules((), loopback=True), host="localhost:8000", origin=origin) == 200


async def raw_status(rules: AuthRules, headers: list[tuple[bytes, bytes]]) -> int:
    """Send raw headers, which may be repeated, and return the status."""
    statuses: list[int] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await JSONResponse({})(scope, receive, send)

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            statuses.append(message["status"])

    scope = {"type": "http", "method": "POST", "path": "/automation", "headers": headers, "query_string": b""}
    await AuthMiddleware(app, rules)(scope, _empty_body, send)
    return statuses[0]


async def _empty_body() -> Any:
    return {"type": "http.request", "body": b"", "more_body": False}


async def test_repeated_headers_do_not_bypass_checks() -> None:
    rules = AuthRules((), loopback=True)
    json, good, evil = (b"content-type", b"application/json"), (b"host", b"localhost"), (b"host", b"evil.example")
    assert await raw_status(rules, [json, good]) == 200
    assert await raw_status(rules, [json]) == 403
    for hosts in ([good, evil], [evil, good], [good, good]):
        assert await raw_status(rules, [json, *hosts]) == 403
    own, foreign = (b"origin", b"http://localhost"), (b"origin", b"http://evil.example")
    assert await raw_status(rules, [json, good, own]) == 200
    for origins in ([own, foreign], [foreign, own]):
        assert await raw_status(rules, [json, good, *origins]) == 403


@pytest.mark.parametrize("path", OPERATOR_READS)
async def test_operator_reads(path: str) -> None:
    async def read(rules: AuthRules, key: str | None = None) -> int:
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        return (await send_request(rules, "GET", path, headers)).status_code

    assert await read(AuthRules((), loopback=True)) == 200
    assert await read(AuthRules((), loopback=False)) == 403
    async with client(AuthRules((), loopback=False), local=True) as http:
        assert (await http.get(path)).status_code == 200
        assert (await http.get(path, headers={"Host": "rebound.example"})).status_code == 403
    assert await read(AuthRules((), loopback=False, admin_key=ADMIN_KEY)) == 403
    assert await read(AuthRules((), loopback=False, admin_key=ADMIN_KEY), ADMIN_KEY) == 200
    keyed = AuthRules((API_KEY,), loopback=False, admin_key=ADMIN_KEY)
    assert [await read(keyed, key) for key in (None, "wrong", API_KEY, ADMIN_KEY)] == [401, 401, 200, 200]


@pytest.mark.parametrize("rules", [AuthRules((API_KEY,), True), AuthRules((), False), AuthRules((), True)])
async def test_dashboard_files_are_public_but_its_data_is_not(rules: AuthRules) -> None:
    anonymous = Headers({})
    for path in DASHBOARD_PATHS:
        assert rules.check("GET", path, anonymous) is rules.check("HEAD", path, anonymous) is None
    for path in NON_DASHBOARD_PATHS:
        assert (rules.check("GET", path, anonymous) is None) is not bool(rules.keys), f"{path} is an ordinary path"
    for path in ("/placement", "/recoveries", "/totals", "/events"):
        assert (await send_request(rules, "GET", path, {})).is_success is (rules.loopback and not rules.keys)
    assert await operation_status(rules, "/dashboard/main.js", host="evil.example") in (401, 403)


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "OPTIONS"])
async def test_verify_experts_needs_admin_rights(method: str) -> None:
    """It is read-only, but makes all ranks read their checkpoint between steps."""

    async def verify(rules: AuthRules, **headers: str) -> int:
        return (await send_request(rules, method, "/experts/verify", _headers(headers))).status_code

    keyless = AuthRules((), loopback=True)
    assert await verify(keyless, host="localhost:8000") == 200, "it has no body, and so needs no Content-Type"
    assert await verify(keyless, host="evil.example") == 403
    assert await verify(keyless, host="localhost:8000", origin="http://localhost:8000") == 200
    assert await verify(keyless, host="localhost:8000", origin="http://evil.example") == 403
    for site, status in (("same-origin", 200), ("none", 200), ("same-site", 403), ("cross-site", 403)):
        assert await verify(keyless, host="localhost:8000", sec_fetch_site=site) == status
    assert await verify(AuthRules((), loopback=False), host="localhost:8000") == 403
    keyed = AuthRules((API_KEY,), loopback=True)
    assert [await verify(keyed, authorization=f"Bearer {key}") for key in ("wrong", API_KEY)] == [401, 403]
    both = AuthRules((API_KEY,), loopback=False, admin_key=ADMIN_KEY)
    assert [await verify(both, authorization=f"Bearer {key}") for key in ("", API_KEY, ADMIN_KEY)] == [401, 403, 200]


async def test_cross_site_request_without_origin_is_rejected() -> None:
    assert (
        await operation_status(AuthRules((), loopback=True), host="localhost:8000", sec_fetch_site="cross-site") == 403
    )
    assert (
        await operation_status(AuthRules((), loopback=True), host="localhost:8000", sec_fetch_site="same-origin") == 200
    )


async def test_dashboard_behind_a_proxy_that_rewrites_host() -> None:
    """Sec-Fetch-Site is trusted only together with a key, because a DNS-rebound page is same-origin too."""
    page = {"host": "upstream:8000", "origin": "https://ops.example"}
    admin = AuthRules((), loopback=False, admin_key=ADMIN_KEY)
    keyed = AuthRules((API_KEY,), loopback=True, admin_key=ADMIN_KEY)
    for rules in (admin, keyed):
        bearer = {"authorization": f"Bearer {ADMIN_KEY}"}
        assert await operation_status(rules, **page, **bearer, sec_fetch_site="same-origin") == 200
        for site in ({}, {"sec_fetch_site": "none"}, {"sec_fetch_site": "cross-site"}):
            assert await operation_status(rules, **page, **bearer, **site) == 403
        assert await operation_status(rules, **page, sec_fetch_site="same-origin") == 401
    rebound = {"host": "localhost:8000", "origin": "http://evil.example"}
    assert await operation_status(AuthRules((), loopback=True), **rebound, sec_fetch_site="same-origin") == 403
    headers = _headers({**page, "authorization": f"Bearer {ADMIN_KEY}"})
    refused = await send_request(admin, "POST", "/automation", headers)
    message = refused.json()["error"]["message"]
    assert refused.status_code == 403 and "Host" in message and "http://upstream:8000" in message


async def test_401_has_a_www_authenticate_header() -> None:
    async with client(AuthRules((API_KEY,), loopback=True)) as http:
        refused = await http.get("/v1/models")
        assert (refused.status_code, refused.headers["www-authenticate"]) == (401, 'Bearer realm="elastic-daemon"')
        assert "www-authenticate" not in (await http.get("/livez")).headers


async def test_is_scaling_is_read_only() -> None:
    assert (await send_request(AuthRules((), loopback=True), "POST", "/is_scaling_elastic_ep", {})).status_code == 200
    assert (
        await send_request(AuthRules((API_KEY,), loopback=True), "POST", "/is_scaling_elastic_ep", {})
    ).status_code == 401
    assert (await send_request(AuthRules((), loopback=False), "POST", "/is_scaling_elastic_ep", {})).status_code == 403


async def test_admin_key_does_not_restrict_other_routes() -> None:
    rules = AuthRules((), loopback=True, admin_key=ADMIN_KEY)
    assert set((await statuses(rules)).values()) == {200}
    assert set((await statuses(AuthRules((API_KEY,), loopback=True, admin_key=ADMIN_KEY), ADMIN_KEY)).values()) == {200}


async def test_rejections_name_what_is_missing() -> None:
    async def reason(rules: AuthRules, **headers: str) -> str:
        response = await send_request(rules, "POST", "/automation", _headers(headers))
        error = response.json()["error"]
        assert error["code"] == response.status_code
        text: str = error["message"]
        return text

    assert "ELASTIC_ADMIN_KEY" in await reason(AuthRules((), loopback=False), content_type="application/json")
    admin = AuthRules((API_KEY,), loopback=True, admin_key=ADMIN_KEY)
    assert "admin key" in (without_key := await reason(admin)) and "API key" not in without_key
    assert "admin key" in (api_key_only := await reason(admin, authorization=f"Bearer {API_KEY}"))
    assert "API key" in api_key_only
    assert "application/json" in await reason(admin, authorization=f"Bearer {ADMIN_KEY}")


@pytest.mark.parametrize("host", ["evil.example:8000", "localhost.evil.example", "127.0.0.1.evil.example", "[::1"])
async def test_a_rebound_page_gets_only_the_probes(host):
    keyless = AuthRules((), loopback=True)
    for path in (*PATHS, *OPERATOR_READS, *DASHBOARD_PATHS):
        response = await send_request(keyless, "GET", path, {"Host": host})
        assert response.status_code == (200 if path in ("/health", "/livez", "/readyz", "/metrics") else 403), path
    assert (await send_request(keyless, "GET", "/health", {"Host": host})).json() == {"status": "ok"}
    admin_only = AuthRules((), loopback=True, admin_key=ADMIN_KEY)
    assert await operation_status(admin_only, "/v1/completions", host=host) == 403
    for rules, key in ((admin_only, ADMIN_KEY), (AuthRules((API_KEY,), loopback=True), API_KEY)):
        assert await operation_status(rules, "/v1/completions", host=host, authorization=f"Bearer {key}") == 200
        assert await operation_status(rules, "/dashboard", "GET", host=host) == 200


@pytest.mark.parametrize("host", [*LOOPBACK_HOSTS, "0.0.0.0:8000", "10.0.0.1:8000", "llm.localhost"])
async def test_hosts_that_cannot_be_rebound_need_no_key(host):
    assert await operation_status(AuthRules((), loopback=True), "/v1/completions", host=host) == 200


async def test_a_rebound_page_cannot_generate_on_another_address():
    async def generate(**headers):
        return await operation_status(AuthRules((), loopback=False), "/v1/completions", host="name:8000", **headers)

    assert await generate(origin="http://name:8000") == await generate(origin="null") == 403
    assert await generate() == await generate(origin="https://chat.example") == 200, "CORS governs other origins"


def test_repr_hides_keys() -> None:
    rules = AuthRules((API_KEY,), loopback=True, admin_key=ADMIN_KEY)
    assert API_KEY not in repr(rules) and ADMIN_KEY not in repr(rules)
