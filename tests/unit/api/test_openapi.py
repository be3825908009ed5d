"""The OpenAPI document covers all control routes, and fuzzing it causes no server error."""

import re
from collections.abc import Callable
from typing import Any, cast

import pytest
import schemathesis
from requests.exceptions import ChunkedEncodingError, ConnectionError, ReadTimeout
from urllib3.exceptions import ReadTimeoutError

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.limits import SizeLimitMiddleware
from elastic_daemon.api.paths import CONTROL_PATHS, CONTROL_TEMPLATES, is_mutating_request
from elastic_daemon.api.routes.app import ControlPlane, make_control_app
from elastic_daemon.api.routes.openapi import REQUEST_BODIES, build_control_openapi, merge_openapi
from tests.support.fuzzing import fuzz
from tests.unit.api.fake_control_plane import FakeControlPlane

JSON = {"Content-Type": "application/json"}


def document() -> dict[str, Any]:
    return build_control_openapi(make_control_app(FakeControlPlane()))


def test_every_control_route_is_in_the_document() -> None:
    assert set(document()["paths"]) >= CONTROL_PATHS | CONTROL_TEMPLATES


def test_document_needs_no_supervisor() -> None:
    """The front end builds the document this way."""
    assert build_control_openapi(make_control_app(cast(ControlPlane, None))) == document()


def test_operations_document_their_body_security_and_errors() -> None:
    for path, methods in document()["paths"].items():
        for method, operation in methods.items():
            mutating = is_mutating_request(method.upper(), re.sub(r"[{}]", "", path))
            admin = mutating or path in ("/experts/verify", "/diagnostics")
            assert (operation["security"] == [{"key": []}]) == admin, path
            assert ("requestBody" in operation) == (mutating and path in REQUEST_BODIES), path
            assert set(operation["responses"]) >= ({"400", "401", "409", "503"} if mutating else {"401", "503"})
    ids = [operation["operationId"] for methods in document()["paths"].values() for operation in methods.values()]
    assert len(ids) == len(set(ids))


def test_documents_are_merged() -> None:
    base = {"openapi": "3.1.0", "paths": {"/v1/x": {"get": 1}}, "components": {"schemas": {"X": 2}}}
    merged = merge_openapi(base, document())
    assert merged["paths"]["/v1/x"] == {"get": 1} and "/automation" in merged["paths"]
    assert {"X", "Error"} <= set(merged["components"]["schemas"])
    assert base["components"] == {"schemas": {"X": 2}}


PING = {"openapi": "3.1.0", "info": {"title": "x", "version": "1"}, "paths": {"/ping": {"get": {"responses": {}}}}}


@pytest.mark.long
def test_fuzzer_fails_on_dropped_connections_but_not_on_timeouts() -> None:
    def failing(error: Exception) -> Callable[[Any], Any]:
        def call(_: Any) -> Any:
            raise error

        return call

    schema = schemathesis.openapi.from_dict(PING)
    body_timeout = ConnectionError(ReadTimeoutError(None, "/", "Read timed out."))  # type: ignore[arg-type]
    for slow in (ReadTimeout("slow"), body_timeout):
        assert fuzz(schema, 2, failing(slow)) == {"GET /ping": set()}
    for broken in (ConnectionError("reset by peer"), ChunkedEncodingError("broken off"), ConnectionError()):
        with pytest.raises(type(broken)):
            fuzz(schema, 2, failing(broken))


@pytest.mark.long
@pytest.mark.parametrize("guarded", [False, True])
@pytest.mark.long
def test_fuzzing_finds_no_500(guarded: bool) -> None:
    plane = FakeControlPlane()
    app: Any = make_control_app(plane)
    rules = AuthRules(("key",), loopback=True, admin_key="admin")
    schema = schemathesis.openapi.from_dict(document())

    def call(case: Any) -> Any:
        if plane.operations.is_busy:
            plane.tick(200)
        headers = {"Authorization": "Bearer admin"} if guarded else {}
        return case.call(app=served, base_url="http://localhost", headers=headers)

    served = SizeLimitMiddleware(AuthMiddleware(app, rules), 1 << 20) if guarded else app
    seen = fuzz(schema, 10, call)
    assert len(seen) >= len(CONTROL_PATHS | CONTROL_TEMPLATES)
    assert set.union(*seen.values()) >= {200, 400, 404}
