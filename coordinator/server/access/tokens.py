"""API tokens, of which only a hash is stored.

A token has the form `syncpoint_ID_SECRET`. The id is not secret and identifies the entry. The
secret has 256 random bits, so a plain hash is sufficient. The file is re-read whenever it changes,
so every daemon that uses it rejects a revoked token from the next request on.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.files import one_at_a_time, replace_file
from syncpoint.coordinator.server.principal import Role

SHAPE = re.compile(r"syncpoint_([0-9a-f]{12})_([0-9a-f]{64})")
NAME = re.compile(r"[\w.@+-]{1,64}")
DAY_MS = 86_400_000


class Token(msgspec.Struct, frozen=True):
    """The stored form of a token. Times are wall-clock milliseconds on this machine."""

    id: str
    name: str
    role: Role
    digest: str
    created_ms: int
    expires_ms: int

    @property
    def expired(self) -> bool:
        return now_ms() >= self.expires_ms


class Tokens:
    """The tokens in one file, which need not exist."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._seen: tuple[int, ...] = ()
        self._known: dict[str, Token] = {}

    def create(self, name: str, role: Role, days: float) -> tuple[Token, str]:
        """Create a token and return it with its text, which cannot be recovered later.

        The file's directory must exist.

        Raises:
            ConfigurationError: The name is invalid.
        """
        if NAME.fullmatch(name) is None:
            raise ConfigurationError(
                f"a token's name is {name!r}: give 1 to 64 letters, digits and any of . _ @ + -"
            )
        secret, now = secrets.token_hex(32), now_ms()
        expires = now + int(days * DAY_MS)
        token = Token(secrets.token_hex(6), name, role, digest(secret), now, expires)
        with one_at_a_time(self._lock):
            self._write([*self.all(), token])
        return token, f"syncpoint_{token.id}_{secret}"

    def revoke(self, name_or_id: str) -> list[Token]:
        """Revoke the token with this id, or all tokens with this name, and return them."""
        with one_at_a_time(self._lock):
            tokens = self.all()
            dropped = [token for token in tokens if name_or_id in (token.id, token.name)]
            if dropped:
                self._write([token for token in tokens if token not in dropped])
        return dropped

    def all(self) -> list[Token]:
        """Return all unrevoked tokens, including expired ones, oldest first.

        Raises:
            ConfigurationError: The file cannot be read.
        """
        try:
            stat = self.path.stat()
            file_version = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if file_version != self._seen:
                tokens = msgspec.json.decode(self.path.read_bytes(), type=list[Token])
                self._seen, self._known = file_version, {token.id: token for token in tokens}
        except FileNotFoundError:
            self._seen, self._known = (), {}
        except PermissionError as error:
            raise ConfigurationError(
                f"this user may not read the tokens in {self.path}: do this as the daemon's user"
            ) from error
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigurationError(
                f"the tokens in {self.path} cannot be read ({error}), so every login is refused: "
                "restore the file, or delete it and create new ones"
            ) from error
        return list(self._known.values())

    def get(self, id: str) -> Token | None:
        """Return the token with this id, or None if it is unknown, expired or revoked."""
        self.all()
        token = self._known.get(id)
        return None if token is None or token.expired else token

    def find(self, text: str) -> Token | None:
        """Verify a token's text and return its entry, or None if it is not valid."""
        parts = SHAPE.fullmatch(text)
        if parts is None:
            return None
        token = self.get(parts[1])
        # Compare even for an unknown id, so that timing reveals nothing.
        matches = hmac.compare_digest(
            digest(parts[2]), digest("") if token is None else token.digest
        )
        return token if matches else None

    @property
    def _lock(self) -> Path:
        return self.path.with_name("lock")

    def _write(self, tokens: Sequence[Token]) -> None:
        replace_file(self.path, msgspec.json.format(msgspec.json.encode(tokens)) + b"\n")


def digest(secret: str) -> str:
    """Return the SHA-256 digest that is stored in place of a secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


def now_ms() -> int:
    """Return wall-clock time in milliseconds, since expiry dates are calendar times."""
    return int(time.time() * 1000)
