"""The stored forms of a value, and their conversion to plain data without the user's classes.

The first bytes identify the form:

- No prefix: *plain* JSON, as msgspec and pydantic write it.
- `EXACT`: *exact* JSON. The prefix makes it invalid JSON.
- `COMPATIBLE`: exact JSON that is still valid JSON. Stored values have this prefix too, and so do
  the arguments of a remote call that hold a secret.

In exact JSON, keys that start with `$` are reserved. An object with `TYPE` names the type of a
value that its annotation does not determine. Its content is in `VALUE`, `PAIRS` or `SECRET`, or in
the remaining keys for a class with fields.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from ..passwords import VALUE_MASK, SecretMasker

COMPATIBLE = b" "
EXACT = b"v2:"

TYPE = "$type"
VALUE = "$value"
PAIRS = "$pairs"
SECRET = "$secret"
UNSET = "$unset"
"""The fields of a pydantic model that are not in `model_fields_set`."""
EXTRA = "$extra"
PRIVATE = "$private"
STATE = "$state"
"""Instance attributes that are not fields."""
ALIASES = "$aliases"
"""The names that an event's fields have for a receiver without the sender's class."""
IMPORT = "$import"
"""The type tag of a module, class or function in a pydantic `ImportString` field."""

_NON_FINITE = [{TYPE: "float", VALUE: text} for text in ("nan", "inf", "-inf")]


def is_exact(data: bytes) -> bool:
    """Return whether `data` is exact JSON, with either prefix."""
    return data.startswith((COMPATIBLE, EXACT))


def normalize_prefix(data: bytes) -> bytes:
    """Give exact JSON the prefix `EXACT`, so that its bytes compare equal to a new encoding."""
    return EXACT + data.removeprefix(COMPATIBLE) if data.startswith(COMPATIBLE) else data


def parse(data: bytes) -> Any:
    """Parse the JSON of any stored form. Raises `ValueError` if it is malformed."""
    return msgspec.json.decode(data.removeprefix(EXACT))


def to_plain(data: bytes, *, reveal_secrets: bool = False) -> Any:
    """Convert a stored value to dicts, lists and scalars. Secrets are masked by default.

    Raises:
        ValueError: `data` is not a stored value.
    """
    node = parse(data)
    return _strip(node, reveal_secrets) if is_exact(data) else node


def to_text(data: bytes) -> str:
    """Format a stored value as JSON for a message, with secrets masked."""
    with suppress(ValueError):
        data = msgspec.json.encode(SecretMasker().mask_value(to_plain(data)))
    return data.decode(errors="replace")


def learn_secrets(masker: SecretMasker, data: bytes) -> None:
    """Let `masker` remember the secrets of a stored value, by their type and by their name."""
    with suppress(ValueError):
        masker.learn(plain := to_plain(data))
        if SECRET.encode() in data:
            masker.learn_masked(to_plain(data, reveal_secrets=True), plain)


def secrets_and_extras(data: bytes) -> dict[str, Any]:
    """Return the secrets and pydantic extras of a stored value by path. Digests omit them."""
    parts: dict[str, Any] = {}
    pending = [("$", parse(data))] if is_exact(data) else []
    while pending:
        path, node = pending.pop()
        children = enumerate(node) if isinstance(node, list) else ()
        for key, child in node.items() if isinstance(node, dict) else children:
            if key in (SECRET, EXTRA):
                parts[f"{path}.{key}"] = _strip(child, reveal=True)
            elif key not in (UNSET, PRIVATE, STATE):
                pending.append((f"{path}.{key}", child))
    return parts


def differs_beyond_digest(first: bytes, second: bytes) -> bool:
    """Return whether two stored values differ in a model's set fields, or in NaN and infinities.

    Plain JSON records neither, and a field that only one of the values has does not count.
    """
    pending = [(parse(first), parse(second))] if is_exact(first) and is_exact(second) else []
    while pending:
        left, right = pending.pop()
        if left in _NON_FINITE and right in _NON_FINITE and left != right:
            return True
        if isinstance(left, list) and isinstance(right, list):
            pending += zip(left, right, strict=False)
        elif isinstance(left, dict) and isinstance(right, dict):
            if left.get(UNSET, {}).keys() & right or right.get(UNSET, {}).keys() & left:
                return True
            for key in (left.keys() & right.keys()) - {UNSET, PRIVATE, STATE, PAIRS}:
                pending.append((left[key], right[key]))
            items = {repr(key): item for key, item in right.get(PAIRS, ())}
            pending += [(item, items.get(repr(key))) for key, item in left.get(PAIRS, ())]
    return False


def _strip(node: Any, reveal: bool) -> Any:
    if isinstance(node, list):
        return [_strip(item, reveal) for item in node]
    if not isinstance(node, dict):
        return node
    if SECRET in node:
        return _strip(node[SECRET], reveal) if reveal else VALUE_MASK
    if VALUE in node:
        return _strip(node[VALUE], reveal)
    if PAIRS in node:
        return {to_key(key): item for key, item in _strip(node[PAIRS], reveal)}
    aliases = node.get(ALIASES, {})
    fields = {
        aliases.get(name, name): _strip(item, reveal)
        for name, item in {**node, **node.get(UNSET, {})}.items()
        if not name.startswith("$")
    }
    return {**fields, **_strip(node[EXTRA], reveal)} if EXTRA in node else fields


def to_key(key: Any) -> str:
    """Return plain data as the key of a JSON object."""
    return key if isinstance(key, str) else msgspec.json.encode(key).decode()
