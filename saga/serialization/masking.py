"""Masking of secrets in event values that were sent as plain JSON, by the awaited type's schema."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from syncpoint.coordinator.values.stored import MASK

AFTER_VALIDATOR = "x-validated"
"""The schema of what a validator returns. It locates secrets, and does not restrict the input."""


def mask_by_schema(value: Any, schema: bytes) -> Any:
    """Return `value` with every part masked that its JSON schema declares as a secret.

    The value need not be valid. In a union, a part is masked if any alternative declares it.
    """
    if b'"writeOnly"' not in schema and b'"password"' not in schema:
        return value
    root = msgspec.json.decode(schema)
    return _mask(value, [root], root.get("$defs", {}))


def _mask(value: Any, schemas: list[Any], definitions: dict[str, Any]) -> Any:
    candidates = list(_expand(schemas, definitions))
    if value is None or not candidates:
        return value
    if any(s.get("writeOnly") or s.get("format") == "password" for s in candidates):
        return MASK
    if isinstance(value, dict):
        return {
            key: _mask(item, [_field_schema(s, key) for s in candidates], definitions)
            for key, item in value.items()
        }
    if isinstance(value, list):
        return [
            _mask(item, [_item_schema(s, index) for s in candidates], definitions)
            for index, item in enumerate(value)
        ]
    return value


def _expand(schemas: list[Any], definitions: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield each schema once, with the schemas that it references or combines."""
    pending, seen = list(schemas), set()
    while pending:
        schema = pending.pop()
        if not isinstance(schema, dict) or id(schema) in seen:
            continue
        seen.add(id(schema))
        yield schema
        pending.append(definitions.get(str(schema.get("$ref", "")).rpartition("/")[2]))
        pending.append(schema.get(AFTER_VALIDATOR))
        for keyword in ("anyOf", "oneOf", "allOf"):
            pending += schema.get(keyword, ())


def _field_schema(schema: dict[str, Any], key: str) -> Any:
    return schema.get("properties", {}).get(key, schema.get("additionalProperties"))


def _item_schema(schema: dict[str, Any], index: int) -> Any:
    prefix = schema.get("prefixItems", ())
    return prefix[index] if index < len(prefix) else schema.get("items")
