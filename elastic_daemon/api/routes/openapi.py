"""The OpenAPI document of the control routes, including the request bodies, which FastAPI does not parse."""

import warnings
from collections.abc import Mapping
from typing import Any

from fastapi import FastAPI
from fastapi.openapi.utils import get_openapi
from pydantic import BaseModel

from elastic_daemon import __version__
from elastic_daemon.api.paths import LOAD_ADAPTER_PATH, UNLOAD_ADAPTER_PATH, is_mutating_request, needs_admin
from elastic_daemon.api.routes.request_bodies import (
    LoadAdapterBody,
    OperationBody,
    ScaleBody,
    SwitchBody,
    UnloadAdapterBody,
)

REQUEST_BODIES: Mapping[str, type[BaseModel]] = {
    "/scale_elastic_ep": ScaleBody,
    "/ranks/{rank}/exclude": OperationBody,
    "/ranks/{rank}/drain": OperationBody,
    "/ranks/{rank}/release": OperationBody,
    "/automation": SwitchBody,
    "/autoscale": SwitchBody,
    LOAD_ADAPTER_PATH: LoadAdapterBody,
    UNLOAD_ADAPTER_PATH: UnloadAdapterBody,
}

ERROR_SCHEMA = {
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["message", "type", "code"],
            "properties": {
                "message": {"type": "string"},
                "type": {"type": "string"},
                "param": {"type": ["string", "null"]},
                "code": {"type": "integer"},
            },
        },
        "operation_id": {"type": "string"},
    },
}

READ_ERRORS = {"401": "a key is required", "403": "forbidden for this key or address", "503": "temporarily unavailable"}
OPERATION_ERRORS = {
    **READ_ERRORS,
    "400": "the request is invalid",
    "404": "not found",
    "408": "the operation timed out and was rolled back",
    "409": "another operation is running",
    "413": "the body is too large",
    "415": "Content-Type is not application/json",
    "500": "the operation failed and was rolled back",
}
ROUTE_ERRORS = {"/autoscale": {"409": "the daemon runs with --autoscale off"}}
SECURITY_SCHEMES = {"key": {"type": "http", "scheme": "bearer", "description": "an API key, or the admin key"}}


def build_control_openapi(app: FastAPI) -> dict[str, Any]:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # a probe's GET and HEAD have the same operation id
        document = get_openapi(title="elastic-daemon", version=__version__, routes=app.routes)
    for path, methods in document["paths"].items():
        methods.pop("head", None)
        methods.pop("options", None)
        for method, operation in methods.items():
            _annotate_operation(operation, method.upper(), path)
    components = document.setdefault("components", {})
    components.setdefault("schemas", {})["Error"] = ERROR_SCHEMA
    components["securitySchemes"] = SECURITY_SCHEMES
    return document


def _annotate_operation(operation: dict[str, Any], method: str, path: str) -> None:
    is_mutating = is_mutating_request(method, path.replace("{", "").replace("}", ""))
    if method == "POST" and path in REQUEST_BODIES:
        schema = REQUEST_BODIES[path].model_json_schema()
        operation["requestBody"] = {"content": {"application/json": {"schema": schema}}}
    reference = {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}}
    errors = (OPERATION_ERRORS if is_mutating else READ_ERRORS) | ROUTE_ERRORS.get(path, {})
    for code, description in errors.items():
        operation["responses"].setdefault(code, {"description": description, "content": reference})
    operation["security"] = [{"key": []}] if needs_admin(method, path) else [{}, {"key": []}]


def merge_openapi(base: dict[str, Any], control: dict[str, Any]) -> dict[str, Any]:
    """Add the control routes to vLLM's document, replacing any of the same path."""
    components = dict(base.get("components", {}))
    for kind, entries in control["components"].items():
        components[kind] = {**components.get(kind, {}), **entries}
    return {**base, "paths": {**base["paths"], **control["paths"]}, "components": components}
