"""Let the editor's JSON Schema accept a reference such as `${rounds}` in place of a value."""

from __future__ import annotations

from typing import Any

_PATTERN = r"^\$\{[^{}]+\}$"
_SCHEMAS_BY_NAME = ("properties", "patternProperties", "definitions")
_SUBSCHEMAS = ("then", "else", "anyOf", "allOf", "oneOf", "items", "prefixItems", "additionalProperties")


def allow_references(schema: Any) -> Any:
    """Return a copy of a schema in which every nested value may also be a reference."""
    widened = dict(schema)
    for keyword, inner in schema.items():
        if keyword in _SCHEMAS_BY_NAME:
            widened[keyword] = {name: _widen(part) for name, part in inner.items()}
        elif keyword in _SUBSCHEMAS:
            widened[keyword] = [*map(_widen, inner)] if isinstance(inner, list) else _widen(inner)
    return widened


def _widen(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    schema = allow_references(schema)
    if "enum" in schema:
        schema.pop("type", None)
        schema["anyOf"] = [{"enum": schema.pop("enum")}, {"type": "string", "pattern": _PATTERN}]
    types = schema.get("type", "string")
    types = [types] if isinstance(types, str) else types
    if "string" not in types and types != ["null"]:
        # A pattern constrains only text, and the other keywords only their own types.
        schema |= {"type": [*types, "string"], "pattern": _PATTERN}
    return schema
