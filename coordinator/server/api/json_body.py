"""Strict parsing of JSON request bodies, rejecting input on which parsers disagree."""

from __future__ import annotations

import json
from math import isfinite
from typing import Any

from ...errors import one_line
from ..errors import HTTPProblem


def parse_json_body(body: bytes) -> object:
    """Parse a request body; an empty body yields an empty object.

    Raises:
        HTTPProblem: The body is invalid JSON or has duplicate keys, which parsers resolve
            differently.
    """
    try:
        text = body.decode("utf-8-sig")  # some editors write a byte order mark
        parsed: object = json.loads(text.strip() or "{}", **_HOOKS)
        json.dumps(parsed, ensure_ascii=False).encode()  # fails on lone surrogates
    except UnicodeError as error:
        raise _invalid_json("it is not UTF-8") from error
    except RecursionError as error:
        raise _invalid_json("it is nested too deeply") from error
    except ValueError as error:
        raise _invalid_json(one_line(error)) from error
    return parsed


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    parsed: dict[str, Any] = {}
    for name, value in pairs:
        if name in parsed:
            raise ValueError(f"duplicate key {name[:100]!r}")
        parsed[name] = value
    return parsed


def _parse_float(text: str) -> float:
    parsed = float(text)
    if not isfinite(parsed):  # such as 1e999 and NaN
        raise ValueError(f"{text[:20]} is not a finite number")
    return parsed


def _parse_int(text: str) -> int:
    _parse_float(text)
    return int(text)


_HOOKS: dict[str, Any] = {
    "object_pairs_hook": _parse_object,
    "parse_int": _parse_int,
    "parse_float": _parse_float,
    "parse_constant": _parse_float,
}


def _invalid_json(reason: str) -> HTTPProblem:
    return HTTPProblem(400, f"the body is not valid JSON: {reason}", "send an object")
