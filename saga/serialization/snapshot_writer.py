"""Record the parts of a declared error as snapshots, bounded and without secrets.

Enums, collections and nested exceptions are recorded whole. Any other object may hold connections
and credentials, so only the attributes that error handlers commonly read are taken from it.
"""

from __future__ import annotations

import inspect
import math
import operator
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum, Flag
from functools import partial
from types import MemberDescriptorType
from typing import Any, cast

import msgspec

from syncpoint.coordinator.passwords import VALUE_MASK, SecretMasker, is_secret, iter_items
from syncpoint.coordinator.sanitize import get_error_message
from syncpoint.coordinator.url_masking import mask_path, mask_urls

from .class_names import has_base, qualify
from .driver_errors import list_diagnostic_names, read_diagnostics
from .snapshots import (
    COLLECTION_TYPES,
    SCALAR_TYPES,
    CallSnapshot,
    ClassSnapshot,
    CollectionSnapshot,
    DictSnapshot,
    EnclosingError,
    EnumSnapshot,
    ErrorSnapshot,
    ObjectSnapshot,
    ScalarSnapshot,
    Snapshot,
    StringSnapshot,
    TextSnapshot,
)
from .unrecorded import UnrecordedValue, get_stored_form

MAX_SNAPSHOT_BYTES = 48 * 1024
MAX_CONTENT_BYTES = 16 * 1024
"""Limit for one string, or the body of a response."""
MAX_LOGGED_CHARACTERS = 500
MAX_OBJECT_DEPTH = 3
_NODE_BYTES = 12

_COMMON_VALUES = (
    *("status", "status_code", "reason", "reason_phrase", "ok", "is_success", "is_error"),
    *("is_client_error", "is_server_error", "is_redirect", "method", "host", "path"),
    *("id", "type", "code", "message", "param", "decline_code", "advice_code", "charge"),
)
_COMMON_OBJECTS = ("url", "request", "response", "error", "payment_intent")
_URL_NAMES = ("url", "real_url", "path", "filename")
"""The attributes in which HTTP clients keep the address of the failed request."""
_LAZY_STRING = "django.utils.functional:Promise"
_SIGNED_QUERY = re.compile(r"""([?&](?:key|sig|[\w-]{0,32}signature)=)[^\s&#'"]+""", re.IGNORECASE)


class ErrorMasker(SecretMasker):
    """Also masks the signatures of URLs in data, such as a response's body.

    Other query values stay there, because a saga function cannot read a masked value.
    """

    def mask_text(self, text: str) -> str:
        return _SIGNED_QUERY.sub(rf"\1{VALUE_MASK}", super().mask_text(text))


class ErrorPartWriter:
    """Records one part of the exception `error`."""

    def __init__(self, error: BaseException) -> None:
        self.has_masked = False
        """A secret was left out."""
        self._errors = [error]
        self._printed_names = _list_printed_names(type(error))
        self.masker = ErrorMasker()
        self._remaining = MAX_SNAPSHOT_BYTES
        self._object_depth = 0

    def write(self, value: object, *, is_named_secret: bool = False) -> Snapshot:
        """Return a value's snapshot; only its text if it is too large or its code raises."""
        remaining = self._remaining
        try:
            return self._write(value, is_named_secret)
        except Exception:
            self._remaining = remaining
            return self._write_text(value, is_named_secret)

    def write_attribute(self, name: str, value: object) -> Snapshot:
        """Return the snapshot of an attribute, whose name may identify a secret or a URL."""
        if name in _URL_NAMES and type(value) is str:
            is_path = value.startswith("/") and "?" not in value
            masked = (mask_path if is_path else mask_urls)(value, VALUE_MASK)
            if masked != value:
                self.has_masked = True
                return self._write_text(masked)
        return self.write(value, is_named_secret=is_secret(name, value))

    def _write(self, value: Any, is_named_secret: bool = False) -> Snapshot:
        self._spend(_NODE_BYTES)
        cls = type(value)
        if issubclass(cls, UnrecordedValue):
            return cast(Snapshot, get_stored_form(value)) or self._write_text(value)
        if value is None or cls is bool:
            return cast(Snapshot, value)
        if cls in (str, int, float, *SCALAR_TYPES.values()):
            return self._write_text(value, True) if is_named_secret else self._write_scalar(value)
        if issubclass(cls, Enum):
            is_named = not isinstance(value, Flag) and value.name in cls.__members__
            member = value.name if is_named else operator.index(value.value)
            return EnumSnapshot(self._write_name(cls), member)
        if issubclass(cls, type):
            return ClassSnapshot(self._write_name(value))
        if issubclass(cls, BaseException):
            return self._write_error(value)
        if issubclass(cls, str):
            return self._write_string(value, is_named_secret)
        if has_base(cls, _LAZY_STRING):
            return self._write_scalar(str(value) or self._fill_plural(value))
        if issubclass(cls, dict) and not _has_any(cls, "__missing__", "__getattr__"):
            return self._write_dict(dict(value.items()), is_named_secret)
        for kind, base in COLLECTION_TYPES.items():
            if issubclass(cls, base) and not _has_any(cls, "_fields"):
                items = iter_items(list(value))
                return CollectionSnapshot(
                    kind, [self._write(item, is_named_secret or named) for _, item, named in items]
                )
        if is_named_secret or self._object_depth >= MAX_OBJECT_DEPTH:
            return self._write_text(value, is_named_secret)
        self._object_depth += 1
        try:
            return self._write_object(value)
        finally:
            self._object_depth -= 1

    def _write_scalar(self, value: Any) -> Snapshot:
        if isinstance(value, str | bytes):
            text = value if isinstance(value, str) else value.decode("latin-1")
            if len(text) > MAX_CONTENT_BYTES:
                return self._write_text(value)
            if self.masker.mask_text(text) != text:
                self.has_masked = True
                return self._write_text(text)
        if isinstance(value, float) and not math.isfinite(value):
            return self._write_text(value)
        self._spend(len(msgspec.json.encode(value)))
        if isinstance(value, str | int | float):
            return value
        return ScalarSnapshot(type(value).__name__, msgspec.to_builtins(value))

    def _write_text(self, value: object, is_named_secret: bool = False) -> TextSnapshot:
        self.has_masked |= is_named_secret
        text = VALUE_MASK if is_named_secret else self.masker.mask_message(get_error_message(value))
        if len(text) > MAX_LOGGED_CHARACTERS:
            text = text[: MAX_LOGGED_CHARACTERS - 1] + "…"
        self._remaining -= len(text)
        return TextSnapshot(text.encode("utf-8", "backslashreplace").decode())

    def _write_name(self, cls: type) -> str:
        self._spend(len(name := qualify(cls)))
        return name

    def _write_string(self, value: str, is_named_secret: bool) -> Snapshot:
        attributes = getattr(value, "__dict__", {})
        # A string with a code is a message about the field, not its value.
        text = self._write(str.__str__(value), is_named_secret and "code" not in attributes)
        if not isinstance(text, str):
            return text
        return StringSnapshot(self._write_name(type(value)), text, self._write_all(attributes))

    def _write_dict(self, value: dict[Any, Any], is_named_secret: bool = False) -> DictSnapshot:
        pairs = [
            (self._write(key), self._write(item, is_named_secret or named))
            for key, item, named in iter_items(value)
        ]
        if any(isinstance(key, TextSnapshot | ObjectSnapshot) for key, _ in pairs):
            raise ValueError("a key cannot be restored")
        return DictSnapshot(pairs)

    def _write_all(self, attributes: Mapping[str, object]) -> dict[str, Snapshot]:
        self._spend(sum(map(len, attributes)))
        return {name: self.write_attribute(name, value) for name, value in attributes.items()}

    def _write_error(self, error: BaseException) -> Snapshot:
        for level, enclosing in enumerate(reversed(self._errors)):
            if enclosing is error:
                return EnclosingError(level)
        self._errors.append(error)
        try:
            attributes = self._write_all(list_attributes(error))
            args = [self.write(argument) for argument in error.args]
            return ErrorSnapshot(self._write_name(type(error)), args, attributes)
        finally:
            self._errors.pop()

    def _fill_plural(self, message: Any) -> str:
        """Return a lazy plural message of Django, which has no text without its parameters."""
        params = getattr(self._errors[-1], "params", None)
        return str(message % params).replace("%", "%%") if params else ""

    def _write_object(self, value: Any) -> Snapshot:
        if inspect.isroutine(value):
            return self._write_text(value)
        common = [*_COMMON_VALUES, *_COMMON_OBJECTS, *self._printed_names]
        names = list_diagnostic_names(value) or common
        found, absent = _read_attributes(value, names)
        is_mapping = isinstance(value, Mapping) and not _has_any(type(value), "__missing__")
        if not found and not is_mapping:
            return self._write_text(value)
        nested = {*_COMMON_OBJECTS, *self._printed_names}
        attributes = self._write_leaves({n: v for n, v in found.items() if n not in nested})
        attributes |= self._write_all({n: v for n, v in found.items() if n in nested})
        # The headers and the body of a request hold the application's credentials.
        headers = _read_attributes(value, ["headers"])[0]
        attributes.pop("headers", None)
        if "status_code" in found or "status" in found:
            attributes |= self._write_all(headers) | self._write_body(value)
        items = {key: value[key] for key in value} if is_mapping else {}
        self._spend(sum(len(name) + 3 for name in absent))
        # The text may repeat secrets that only the name of an attribute or a key identifies.
        self.masker.learn([found, items])
        return ObjectSnapshot(
            self._write_name(type(value)),
            self._write_object_text(value, headers.get("headers")),
            bool(value),
            attributes,
            absent,
            self._write_dict(items) if is_mapping else None,
            all(isinstance(key, str) and key.swapcase() in value for key in items),
        )

    def _write_object_text(self, value: object, headers: object) -> str | TextSnapshot:
        text = get_error_message(value)
        if isinstance(headers, Mapping) and any(str(name) in text for name in headers):
            return TextSnapshot(f"<{type(value).__name__}>")
        logged = self._write_text(text)
        return text if logged.text == text else logged

    def _write_leaves(self, attributes: Mapping[str, object]) -> dict[str, Snapshot]:
        """Record attributes without looking into the objects among them."""
        depth, self._object_depth = self._object_depth, MAX_OBJECT_DEPTH
        try:
            return self._write_all(attributes)
        finally:
            self._object_depth = depth

    def _write_body(self, response: Any) -> dict[str, Snapshot]:
        # httpx and requests keep a received body here. Their properties may read from the network.
        content = getattr(response, "__dict__", {}).get("_content")
        if not isinstance(content, bytes):
            return {}
        if len(content) > MAX_CONTENT_BYTES:
            text = self._write_text(content[:MAX_CONTENT_BYTES].decode(errors="replace"))
            return {"json": CallSnapshot(text, False), "text": text, "content": text}
        parsed = self._write_call(partial(_parse_body, response, self.masker))
        return {
            "json": parsed,
            **self._write_all(_read_attributes(response, ["text", "content"])[0]),
        }

    def _write_call(self, call: Callable[[], object]) -> CallSnapshot:
        try:
            result = call()
        except Exception as error:
            return CallSnapshot(self.write(error), True)
        return CallSnapshot(self.write(result), False)

    def _spend(self, size: int) -> None:
        self._remaining -= size
        if self._remaining < 0:
            raise OverflowError("the snapshot is too large")


def list_attributes(error: BaseException) -> dict[str, Any]:
    """Return an exception's attributes, including those in `__slots__`."""
    slots = {
        name: getattr(error, name)
        for cls in type(error).__mro__
        for name, member in vars(cls).items()
        if isinstance(member, MemberDescriptorType)
        and not name.startswith("__")
        and hasattr(error, name)
        # Setting the `filename` of an `OSError` changes its message, even to None.
        and not (cls.__module__ == "builtins" and getattr(error, name) is None)
    }
    return {**slots, **vars(error), **read_diagnostics(error)}


def _parse_body(response: Any, masker: SecretMasker) -> object:
    masker.learn(body := response.json())
    return body


def _read_attributes(value: object, names: list[str]) -> tuple[dict[str, object], list[str]]:
    """Return the attributes that an object has, except for methods, and the names that it lacks."""
    found = {}
    absent = []
    for name in dict.fromkeys(names):
        with suppress(Exception):  # a property may raise
            try:
                if not inspect.isroutine(attribute := getattr(value, name)):
                    found[name] = attribute
            except AttributeError:
                absent.append(name)
    return found, absent


def _list_printed_names(cls: type[BaseException]) -> list[str]:
    """Return the public names in an exception's `__str__`, so that its copy can be printed."""
    names = cls.__str__.__code__.co_names if inspect.isfunction(cls.__str__) else ()
    return [name for name in names if not name.startswith("_")]


def _has_any(cls: type, *names: str) -> bool:
    return any(hasattr(cls, name) for name in names)
