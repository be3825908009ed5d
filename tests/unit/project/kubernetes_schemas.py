"""Validates resources against the schemas of the Kubernetes API."""

import json
from pathlib import Path
from typing import Any

import jsonschema

SCHEMAS = json.loads((Path(__file__).parent / "data" / "kubernetes_schemas.json").read_text(encoding="utf-8"))


def strict(schema: Any) -> Any:
    """Forbid unknown fields, which Kubernetes would silently drop."""
    if isinstance(schema, list):
        return [strict(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    within = {key: strict(each) for key, each in schema.items()}
    if isinstance(schema.get("properties"), dict) and "object" in schema.get("type", ()):
        within.setdefault("additionalProperties", False)
    return within


def validate(resource: dict[str, Any]) -> None:
    schema = {**SCHEMAS[resource["kind"]], "$defs": SCHEMAS["$defs"]}
    jsonschema.Draft202012Validator(strict(schema)).validate(resource)
