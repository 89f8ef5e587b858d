"""Let the editor's JSON Schema accept a reference such as `${rounds}` in place of a value."""

from __future__ import annotations

from typing import Any

_REFERENCE = {"type": "string", "pattern": r"^\$\{[^{}]+\}$"}


def build_reference_test(pointer: str) -> dict[str, Any]:
    """Return a schema that matches a value with a reference at any depth. `pointer` is where that schema will stand."""
    itself = {"$ref": pointer}
    in_mapping = {"type": "object", "not": {"additionalProperties": {"not": itself}}}
    return {"anyOf": [{**_REFERENCE}, {"type": "array", "contains": itself}, in_mapping]}


def allow_references(properties: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of some keys, each of which may also be a reference."""
    return {
        key: {"anyOf": [schema, {**_REFERENCE}], "description": schema["description"]}
        for key, schema in properties.items()
    }
