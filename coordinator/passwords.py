"""The rule for what is secret, and the masking of all that is stored, logged or displayed.

A value is secret by its type, by its name (`is_secret`), or by its place in a text. Messages pass
through `mask_passwords`, and structured values through a `SecretMasker`. Parsers quote no text that
may be part of a password, and other code shows a value that a user supplied with `redacted_repr`.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any
from urllib.parse import quote, quote_plus, unquote

from .url_masking import mask_urls

MASK = "***"
VALUE_MASK = "**********"
"""The mask in a saga's values and errors, which equals pydantic's."""
SECRET_OPTIONS = frozenset(
    {"password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key"}
)
"""The libpq options whose values are secret."""
TOKEN_PATTERN = re.compile(r"syncpoint_([0-9a-f]{12})_([0-9a-f]{64})")
AFTER_VALIDATOR = "x-validated"
"""The schema of what a validator returns. It locates secrets, and does not restrict the input."""
MIN_SECRET_LENGTH = 3
MIN_EMBEDDED_LENGTH = 6
"""A shorter secret is masked only as a whole word, since it occurs in other words by chance."""
MAX_DEPTH = 64
MAX_MASKED_CHARACTERS = 2**17
"""A longer message is truncated, since masking it would block the event loop."""
TRUNCATED_CHARACTERS = 2000
_TRUNCATION = "… [truncated]"
_ELLIPSIS = "…"

_NEVER_ESCAPED = re.compile(r"[A-Za-z0-9_.-]++")
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SECRET_WORDS = frozenset({"pass", "pin", "otp", "cvv", "cvc", "ssn", "jwt", "dsn", "auth"})
_GENERIC_WORDS = frozenset({"code", "number", "value", "header"})
"""Last words that leave the meaning to the word before them, as in `pin_code`."""
_PASSWORD_PART = re.compile(r"passw|pwd|secret(?!ar)|scram\w{1,16}key", re.IGNORECASE)
_SECRET_PART = re.compile(
    rf"{_PASSWORD_PART.pattern}|passphrase|token(?!i[sz])|authori[sz]ation|credential|cookie"
    r"|(?:api|access|auth|refresh|reset|session)token(?!s)"
    r"|(?:api|access|private|signing|encryption)key|c(?:ard|c)(?:number|num|no$)|creditcard"
)
_DESCRIPTIVE_WORDS = frozenset({"count", "type", "at", "in", "length"})
"""Last words of names that describe a secret, such as `token_type` and `token_expires_at`."""
_TOKEN_REFERENCE = re.compile(
    r"(?:token|authori[sz]ation)[-_.]?(?:id|name|symbol|address|status)$", re.IGNORECASE
)

# A password that lacks its "@host" looks like a port that is not a number.
_INVALID_PORT = re.compile(r"://[^\s:/\[]*:(?!\d+(?:[/,?'\"]|$))")
_OPTION = re.compile(r"[?&]\w+=|(?:passw\w{0,64}|pwd)\s*=", re.IGNORECASE)
_URL_PASSWORD = re.compile(r"(://[^\s:/@]{0,256}+:)([^\s/]{1,1024})(?=@)")
# Hints spell their examples "user:password@", "password=..." and "Bearer TOKEN".
_MALFORMED_URL_PASSWORD = re.compile(
    r"(:/++[^\s:/\[]{0,256}+:)(?!password@)"
    r"(?:(?!\d++['\");]*+(?:[/,?\s]|:\s))[^@\n]{0,1024}+(?:@\S{0,1024})?|\S{1,1024})(?=@)"
)
_PREFIXED_SECRET = re.compile(
    r"((?i:password)=)(?!\.\.\.|password[,)])(?:'(?:\\.|[^'\\])*'\S*|\"[^\"\n]*\"\S*|\S+)"
    r"|\b((?:[Bb]earer|Basic) ++)(?=[A-Z]?+[a-z]*[^a-z\s])([\w.~+/=-]{8,})"
    r"|\b(Authorization: (?:[A-Za-z]+ )?+|authorization: (?i:bearer|basic|token) )"
    r"(?!TOKEN\b|…)[^\s'\"]+"
    r"|\b([Cc]ookie: )[^\s=]{1,64}=[^\n'\"]*"
)
_ASSIGNMENT = re.compile(
    r"""(?<![\w-])([\w-]{3,64}+)(?:=(?!=|\.\.\.)|['"]? ?[:=] ?(?=b?['"])|['"]: ?(?=[\d(\[{])"""
    r"""|['"], (?=b?['"][^'"\n]*+['"]\))"""  # a pair, such as a header
    r"|\)=(?=\()"  # the key in a constraint violation of PostgreSQL
    r"|(?<=-[Kk]ey): |(?<=-[Tt]oken): )"
)
_ASSIGNED_VALUE = re.compile(
    r"""b?"(?:\\.|[^"\\\n])*"?|b?'(?:\\.|[^'\\\n])*'?|\w*+[(\[{][^)\]}\n]*+[)\]}]?[^\s&,;)}'"]*"""
    r"""|\d{4}(?: \d{3,6})+\b|[^\s&,;)}'"]+"""
)
# Every secret that the patterns above can find follows a match of one of these two.
_SECRET_PREFIX = re.compile(
    r":/|syncpoint_[0-9a-f]{12}_|(?i:password=|bearer |authorization: |cookie: )|Basic "
)
_ASSIGNED_NAME = re.compile(
    r"""(?<![\w-])[\w-]{3,64}+(?=['"=)]| ?[:=] ?b?['"]|(?<=-[Kk]ey):|(?<=-[Tt]oken):)"""
)


def is_secret(name: object, value: object = "") -> bool:
    """Return whether a parameter, field, header or key holds a secret, by its name."""
    if not isinstance(name, str) or len(name) > 100 or value is None or isinstance(value, bool):
        return False
    return _is_secret_name(name, isinstance(value, int | float))


def is_secret_label(name: str, value: object) -> bool:
    """Return whether a label holds a secret, by its name.

    Unlike an argument, a label is chosen for display and search, so `token_id` is not secret here.
    """
    return is_secret(name, value) and is_secret(_TOKEN_REFERENCE.sub("_id", name), value)


@lru_cache(maxsize=4096)
def _is_secret_name(name: str, is_number: bool) -> bool:
    words = [word.lower() for word in _WORD.findall(name)]
    if not words or words[-1] in _DESCRIPTIVE_WORDS:
        return False
    parts = set(_SECRET_PART.findall("".join(words)))
    if is_number:
        parts.discard("token")  # a fencing token, or a count such as `max_tokens`
    noun = words[-2] if len(words) > 1 and words[-1] in _GENERIC_WORDS else words[-1]
    return bool(parts) or noun in _SECRET_WORDS


def names_password(name: str) -> bool:
    """Return whether the text has the name of a connection option that holds a password."""
    return _PASSWORD_PART.search(name) is not None


def may_contain_password(text: str) -> bool:
    """Return whether any part of the text may be a password, even if the text is malformed."""
    has_secret = "@" in text or names_password(text) or mask_in_text(text) != text
    return has_secret or _INVALID_PORT.search(text) is not None or is_secret_address(text)


def is_secret_address(text: str) -> bool:
    """Return whether the text is an address with a login or options, rather than a path or name."""
    return ":" in text.rpartition("@")[0] or _OPTION.search(text) is not None


def redacted_repr(value: object) -> str:
    """Show a value in an error message without revealing a password.

    Args:
        value: A value that a user supplied.

    Returns:
        A short repr, or `***` if it may contain a password.
    """
    text = repr(value)
    return MASK if may_contain_password(text) else f"{text:.120}"


def mask_passwords(message: str, known: Iterable[str] = ()) -> str:
    """Mask bearer tokens, the values of secret names, and the credentials in URLs in a message.

    Of a URL, these are the password, each query value, and path segments that look like tokens.

    Args:
        message: The message of a driver or a server.
        known: Passwords to mask wherever they appear.

    Returns:
        The message, with `***` for each secret. A very long message is truncated.
    """
    for password in sorted(filter(None, known), key=len, reverse=True):
        message = message.replace(password, MASK)
    return mask_urls(mask_identifier(message), MASK)


def mask_identifier(text: str) -> str:
    """Mask only the evident secrets in a label or an id, whose URL an operator may search for."""
    return mask_in_text(limit_message(text), url=_MALFORMED_URL_PASSWORD)


def limit_message(message: str) -> str:
    """Truncate a message that is too long to mask."""
    if len(message) <= MAX_MASKED_CHARACTERS:
        return message
    return _truncate(message, message[:TRUNCATED_CHARACTERS])


def _truncate(message: str, head: str) -> str:
    """Return `head`, the start of a message, up to the first place where a secret may begin.

    Masking `head` would miss a secret that only later text identifies, such as the `@` of a URL.
    The message's end is not kept either, because it may be the rest of a long secret.
    """
    if prefix := _SECRET_PREFIX.search(head):
        head = head[: prefix.start()]
    ends = (name.end() for name in _ASSIGNED_NAME.finditer(head) if is_secret(name[0]))
    return head[: next(ends, None)] + _TRUNCATION + ("\n" if message.endswith("\n") else "")


def mask_in_text(text: str, mask: str = MASK, url: re.Pattern[str] = _URL_PASSWORD) -> str:
    """Mask the secrets that their context gives away, in linear time."""
    if "syncpoint_" in text:
        text = TOKEN_PATTERN.sub(rf"syncpoint_\1_{mask}", text)
    if "@" in text:
        text = url.sub(rf"\1{mask}", text)
    if not ("=" in text or ":" in text or ", " in text or "earer " in text or "Basic " in text):
        return text
    text = _PREFIXED_SECRET.sub(rf"\1\2\4\5{mask}", text)
    parts = []
    position = 0
    for name in _ASSIGNMENT.finditer(text):  # `token=abc`, but not `bad token: expired`
        if name.start() < position or not is_secret(name[1]):
            continue
        value = _ASSIGNED_VALUE.match(text, name.end())
        if value is None or value[0] == name[1]:
            continue  # source code, such as `token=token`
        if not value[0].isdigit() or is_secret(name[1], 0):
            quote_char = value[0][0] if value[0][0] in "'\"" else ""
            parts += [text[position : value.start()], f"{quote_char}{mask}{quote_char}"]
            position = value.end()
    return "".join([*parts, text[position:]])


def mask_arguments(message: str, arguments: Iterable[str]) -> str:
    """Mask the command-line arguments that are secret addresses in a one-line usage error."""
    for argument in filter(is_secret_address, arguments):
        value = argument.partition("=")[2] if argument.startswith("-") else argument
        # The message may have escaped the argument's quotes, backslashes and whitespace.
        words = map(re.escape, re.findall(r"[^\s'\"\\]+", value))
        if pattern := r"(?:\\x\w\w|\\[nrt]|[\s'\"\\])+".join(words):
            message = re.sub(pattern, MASK, message)
    return message


class SecretMasker:
    """Masks values, and repetitions of their secrets. Let it learn from all values first."""

    def __init__(self) -> None:
        self._secrets: set[str] = set()
        self._lengths: dict[str, set[int]] = {}
        """The lengths of the secrets by their first characters, so that a search is linear."""
        self._masked: dict[str, str] = {}

    def learn_masked(self, clear: Any, masked: Any) -> None:
        """Remember the parts of `clear` that are masked in its copy `masked`."""
        if masked == VALUE_MASK:
            for text in _iter_scalars(clear):
                self._add(text)
                with suppress(ValueError):  # bytes are stored as base64
                    self._add(b64decode(text, validate=True).decode())
        elif isinstance(clear, dict) and isinstance(masked, dict):
            for key in clear.keys() & masked.keys():
                self.learn_masked(clear[key], masked[key])
        elif isinstance(clear, list) and isinstance(masked, list):
            for pair in zip(clear, masked, strict=False):
                self.learn_masked(*pair)

    def learn(self, value: Any) -> None:
        """Remember the secrets that plain JSON data has under secret names and in URLs."""
        pending = [value]
        while pending:
            node = pending.pop()
            if isinstance(node, str):
                for match in _URL_PASSWORD.finditer(node) if "@" in node else ():
                    self._add(match[2])
                    self._add(unquote(match[2]))
            elif isinstance(node, dict | list):
                for _, item, is_named in iter_items(node):
                    is_container = isinstance(item, dict | list)
                    for text in _iter_scalars(item) if is_named else ():
                        if not is_container or len(text) >= MIN_EMBEDDED_LENGTH:
                            self._add(text)
                    pending.append(item)

    def mask_value(self, value: Any, depth: int = 0) -> Any:
        """Return a copy of plain JSON data with its secrets masked."""
        if isinstance(value, str):
            return self.mask_text(value)
        if not isinstance(value, dict | list):
            is_known = type(value) is int and str(value) in self._secrets
            return VALUE_MASK if is_known and len(str(value)) >= MIN_EMBEDDED_LENGTH else value
        if depth > MAX_DEPTH:
            return _ELLIPSIS
        items = {
            key: VALUE_MASK if is_named else self.mask_value(item, depth + 1)
            for key, item, is_named in iter_items(value)
        }
        return self._mask_keys(items) if isinstance(value, dict) else list(items.values())

    def _mask_keys(self, items: dict[Any, Any]) -> dict[Any, Any]:
        """Mask the secrets in keys, and number the keys that become equal."""
        masked: dict[Any, Any] = {}
        for number, (key, item) in enumerate(items.items(), 1):
            # Masking the name in `"password": "password"` would give its value away.
            is_field = item == VALUE_MASK and str(key).replace("_", "").isalpha()
            name = self.mask_text(key) if isinstance(key, str) and not is_field else key
            masked[f"{name} ({number})" if name in masked else name] = item
        return masked

    def mask_text(self, text: str) -> str:
        """Mask known secrets, passwords in URLs, and values that follow a secret name."""
        if text not in self._masked:
            masked = self._mask_known(text, len(text)) if self._secrets else text
            self._masked[text] = mask_in_text(masked, VALUE_MASK)
        return self._masked[text]

    def mask_message(self, text: str) -> str:
        """Mask like `mask_text`, and also all that may be a credential in a URL of an error.

        A very long message is truncated.
        """
        if len(text) > MAX_MASKED_CHARACTERS:
            text = _truncate(text, self._mask_known(text, TRUNCATED_CHARACTERS))
        else:
            text = mask_in_text(self.mask_text(text), VALUE_MASK, _MALFORMED_URL_PASSWORD)
        return mask_urls(text, VALUE_MASK)

    def _add(self, secret: str) -> None:
        if len(secret) < MIN_SECRET_LENGTH or secret in self._secrets or not secret.strip("* "):
            return
        self._masked.clear()
        forms = {secret}
        if not _NEVER_ESCAPED.fullmatch(secret):
            escaped = (repr(secret)[1:-1], json.dumps(secret)[1:-1], " ".join(secret.split()))
            encoded = secret.encode(errors="replace")
            quoted = (quote(encoded), quote(encoded, ""), quote_plus(encoded))
            forms.update(escaped, quoted, [repr(encoded)[2:-1]])
        if (match := _PREFIXED_SECRET.fullmatch(secret)) and match[3]:
            forms.add(match[3])
        if (digits := secret.replace(" ", "").replace("-", "")).isdigit():  # a card number
            forms.add(digits)
        for form in forms:
            if len(form) >= MIN_SECRET_LENGTH:
                self._secrets.add(form)
                self._lengths.setdefault(form[:MIN_SECRET_LENGTH], set()).add(len(form))

    def _mask_known(self, text: str, stop: int) -> str:
        """Return the text before `stop`. A secret that continues beyond it is masked too."""
        parts = []
        position = 0
        for start in range(stop):
            lengths = self._lengths.get(text[start : start + MIN_SECRET_LENGTH])
            if lengths and (end := self._find_end(text, start, lengths)) > position:
                if start >= position:
                    parts += [text[position:start], VALUE_MASK]
                position = end
        return "".join([*parts, text[position:stop]])

    def _find_end(self, text: str, start: int, lengths: set[int]) -> int:
        """Return the end of the longest secret at `start`, or 0 if there is none."""
        for length in sorted(lengths, reverse=True):
            end = start + length
            if end <= len(text) and text[start:end] in self._secrets:
                neighbors = text[start - 1 : start] + text[end : end + 1]
                if length >= MIN_EMBEDDED_LENGTH or not any(map(str.isalnum, neighbors)):
                    return end
        cut = text.find(_ELLIPSIS, start, start + max(lengths))
        if cut - start >= MIN_EMBEDDED_LENGTH:  # the message was truncated, perhaps in a secret
            head = text[start:cut]
            if any(secret.startswith(head) for secret in self._secrets):
                return cut
        return 0


def iter_items(node: dict[Any, Any] | list[Any]) -> Iterator[tuple[Any, Any, bool]]:
    """Yield each key or index with its value, and whether the value's name makes it a secret.

    A value is also named by the first item of a pair, or by a sibling field `name` or `key`.
    """
    if isinstance(node, list):
        label = node[0] if len(node) == 2 else None
        for index, item in enumerate(node):
            yield index, item, index == 1 and is_secret(label, item)
        return
    label = node.get("name", node.get("key"))
    for key, item in node.items():
        yield key, item, is_secret(key, item) or (key == "value" and is_secret(label, item))


def _iter_scalars(value: Any) -> Iterator[str]:
    pending = [value]
    while pending:
        node = pending.pop()
        if isinstance(node, dict | list):
            pending += node.values() if isinstance(node, dict) else node
        elif type(node) in (str, int):
            yield str(node)


def mask_by_schema(value: Any, schema: bytes) -> Any:
    """Return `value` with every part masked that its JSON schema declares as a secret.

    The value need not be valid. In a union, a part is masked if any alternative declares it.
    """
    if b'"writeOnly"' not in schema and b'"password"' not in schema:
        return value
    root = json.loads(schema)
    return _mask_declared(value, [root], root.get("$defs", {}))


def _mask_declared(value: Any, schemas: list[Any], definitions: dict[str, Any]) -> Any:
    candidates = list(_expand(schemas, definitions))
    if value is None or not candidates:
        return value
    if any(s.get("writeOnly") or s.get("format") == "password" for s in candidates):
        return VALUE_MASK
    if not isinstance(value, dict | list):
        return value
    items = {
        key: _mask_declared(item, [_get_part(s, key) for s in candidates], definitions)
        for key, item, _ in iter_items(value)
    }
    return items if isinstance(value, dict) else list(items.values())


def _expand(schemas: list[Any], definitions: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield each schema once, with the schemas that it references or combines."""
    pending = list(schemas)
    seen = set()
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


def _get_part(schema: dict[str, Any], key: str | int) -> Any:
    if isinstance(key, str):
        return schema.get("properties", {}).get(key, schema.get("additionalProperties"))
    return dict(enumerate(schema.get("prefixItems", ()))).get(key, schema.get("items"))
