"""Roles, API tokens and logouts. Commands use them too, so this module needs no extra.

A token has the form `syncpoint_ID_SECRET`. The id is not secret and identifies the entry. The
secret has 256 random bits, so a plain hash is sufficient, and only that is stored. The file is
re-read whenever it changes, so every daemon that uses it rejects a revoked token from the next
request on.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from syncpoint.coordinator.config import MAX_SESSION_HOURS
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.passwords import TOKEN_PATTERN
from syncpoint.coordinator.runtime.posix import exclusive_file_lock, fsync_path, replace_file
from syncpoint.coordinator.runtime.scheduling import now_ms

from ...admin.roles import Role as Role

AuthMethod = Literal["token", "session", "terminal"]


class Principal(msgspec.Struct, frozen=True):
    """An authenticated user or service.

    `auth_method` is a bearer `token`, a browser `session`, or the local `terminal`.
    `source` is the interface and the machine, such as "API from 10.0.0.7".
    `may_start` lists the saga functions that it may start, or is None for all.
    """

    name: str
    role: Role
    auth_method: AuthMethod
    source: str = ""
    may_start: tuple[str, ...] | None = None

    def may(self, role: Role) -> bool:
        """Return whether the principal has `role` or a higher one."""
        return self.role.includes(role)

    def check_may_start(self, function: str) -> None:
        """Raise `ConfigurationError` if the principal's token excludes this saga function."""
        if self.may_start is not None and function not in self.may_start:
            raise ConfigurationError(
                f"the token {self.name} {describe_start_limit(self.may_start)}, so "
                f"{function!r:.80} is refused: ask an administrator for a token whose --may-start "
                "names it"
            )


def describe_start_limit(functions: Sequence[str]) -> str:
    """Describe the sagas that a limited token may start."""
    return f"may start only {', '.join(functions)}" if functions else "may start no saga"


NAME_PATTERN = re.compile(r"[\w.@+-]{1,64}")
USER_PREFIX = "oidc:"
"""Starts the name of a single sign-on user. No token's name has a colon."""
DAY_MS = 86_400_000
MAX_START_LIMIT_LENGTH = 1_000
"""All shared tokens must fit in one value of the decision log."""


class AccessToken(msgspec.Struct, frozen=True):
    """The stored form of a token. Times are wall-clock milliseconds on this machine.

    The `digest` of a limited token continues with a space and a JSON list of saga functions.
    """

    id: str
    name: str
    role: Role
    digest: str
    created_ms: int
    expires_ms: int

    @property
    def expired(self) -> bool:
        return now_ms() >= self.expires_ms

    @property
    def may_start(self) -> tuple[str, ...] | None:
        """The saga functions that the token is limited to, or None if it is not limited."""
        limit = self.digest.partition(" ")[2]
        try:
            return msgspec.json.decode(limit, type=tuple[str, ...]) if limit else None
        except msgspec.DecodeError:
            return ()


def _encode_start_limit(role: Role, functions: Sequence[str]) -> str:
    if role is not Role.APP:  # an operator could still trigger schedules
        raise ConfigurationError(f"the role {role} cannot be limited to sagas: use --role app")
    if not all(function.strip() for function in functions):
        raise ConfigurationError("--may-start is empty: name a saga function, or use --no-start")
    text = json.dumps(sorted(set(functions)))
    if len(text) > MAX_START_LIMIT_LENGTH:
        raise ConfigurationError(
            f"the names in --may-start exceed {MAX_START_LIMIT_LENGTH:,} characters: divide them "
            "among several tokens"
        )
    return text


class TokenStore:
    """The tokens in one file, which need not exist."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file_version: tuple[int, ...] = ()
        self._by_id: dict[str, AccessToken] = {}

    def create(
        self, name: str, role: Role, days: float, may_start: Sequence[str] | None = None
    ) -> tuple[AccessToken, str]:
        """Create a token and return it with its text, which cannot be recovered later.

        The file's directory must exist.

        Raises:
            ConfigurationError: The name or the limit is invalid.
        """
        if NAME_PATTERN.fullmatch(name) is None:
            raise ConfigurationError(
                f"a token's name is {name!r}: give 1 to 64 letters, digits and any of . _ @ + -"
            )
        secret = secrets.token_hex(32)
        now = now_ms()
        expires = now + int(days * DAY_MS)
        digest = hash_secret(secret)
        if may_start is not None:
            digest += f" {_encode_start_limit(role, may_start)}"
        token = AccessToken(secrets.token_hex(6), name, role, digest, now, expires)
        with exclusive_file_lock(self._lock_path):
            self.replace_all([*self.all(), token])
        return token, f"syncpoint_{token.id}_{secret}"

    def revoke(self, name_or_id: str) -> list[AccessToken]:
        """Revoke the token with this id, or all tokens with this name, and return them."""
        with exclusive_file_lock(self._lock_path):
            tokens = self.all()
            dropped = [token for token in tokens if name_or_id in (token.id, token.name)]
            if dropped:
                self.replace_all([token for token in tokens if token not in dropped])
        return dropped

    def all(self) -> list[AccessToken]:
        """Return all unrevoked tokens, including expired ones, oldest first.

        Raises:
            ConfigurationError: The file cannot be read.
        """
        try:
            stat = self.path.stat()
            file_version = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if file_version != self._file_version:
                tokens = msgspec.json.decode(self.path.read_bytes(), type=list[AccessToken])
                self._file_version = file_version
                self._by_id = {token.id: token for token in tokens}
        except FileNotFoundError:
            self._file_version = ()
            self._by_id = {}
        except PermissionError as error:
            raise ConfigurationError(
                f"this user may not read the tokens in {self.path}: do this as the daemon's user"
            ) from error
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigurationError(
                f"the tokens in {self.path} cannot be read ({error}), so every login is refused: "
                "restore the file, or delete it and create new ones"
            ) from error
        return list(self._by_id.values())

    def get(self, id: str) -> AccessToken | None:
        """Return the token with this id, or None if it is unknown, expired or revoked."""
        self.all()
        token = self._by_id.get(id)
        return None if token is None or token.expired else token

    def find(self, text: str) -> AccessToken | None:
        """Verify a token's text and return its entry, or None if it is not valid."""
        self.all()
        return find_token(text, self._by_id)

    @property
    def _lock_path(self) -> Path:
        return self.path.with_name("lock")

    def replace_all(self, tokens: Sequence[AccessToken]) -> None:
        """Replace the file's content. The caller must hold the directory's lock."""
        replace_file(self.path, msgspec.json.format(msgspec.json.encode(tokens)) + b"\n")


def find_token(text: str, tokens: Mapping[str, AccessToken]) -> AccessToken | None:
    """Verify a token's text against tokens by id; return its entry, or None if it is not valid."""
    parts = TOKEN_PATTERN.fullmatch(text)
    if parts is None:
        return None
    token = tokens.get(parts[1])
    # Compare even for an unknown id, so that timing reveals nothing.
    expected = hash_secret("") if token is None else token.digest.partition(" ")[0]
    matches = hmac.compare_digest(hash_secret(parts[2]).encode(), expected.encode())
    return token if matches and token is not None and not token.expired else None


def hash_secret(secret: str) -> str:
    """Return the SHA-256 digest that is stored in place of a secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


# The files that mark logged-out sessions

MAX_SESSION_SECONDS = MAX_SESSION_HOURS * 3600
"""Maximum lifetime of a session."""


def read_logouts(revoked_dir: Path) -> dict[str, int]:
    """Return the ids of logged-out sessions, each with the time by which it has expired."""
    if not revoked_dir.is_dir():
        return {}
    return {
        file.name: int((file.stat().st_mtime + MAX_SESSION_SECONDS) * 1000)
        for file in revoked_dir.iterdir()
        if re.fullmatch("[0-9a-f]{32}", file.name)
    }


def store_logouts(revoked_dir: Path, logouts: Mapping[str, int]) -> None:
    """Add the logouts of other daemons and delete expired ones, under the directory's lock."""
    stored = read_logouts(revoked_dir)
    for id, expires_ms in stored.items():
        if expires_ms < time.time() * 1000:
            (revoked_dir / id).unlink()
    for id in logouts.keys() - stored.keys():
        revoked_dir.mkdir(mode=0o700, exist_ok=True)
        (revoked_dir / id).touch(mode=0o600)
        ended_at = logouts[id] / 1000 - MAX_SESSION_SECONDS
        os.utime(revoked_dir / id, (ended_at, ended_at))


def record_logouts(revoked_dir: Path, ids: Sequence[str]) -> dict[str, int]:
    """Durably store new logouts, and return them with their expiry. Raises `OSError`."""
    logouts = dict.fromkeys(ids, int((time.time() + MAX_SESSION_SECONDS) * 1000))
    with exclusive_file_lock(revoked_dir.with_name("lock")):
        store_logouts(revoked_dir, logouts)
        fsync_path(revoked_dir)
        fsync_path(revoked_dir.parent)
    return logouts


def build_user_logouts(user: str, at_ms: int) -> list[str]:
    """Return the logout ids that end the sessions that `oidc:NAME` or `oidc:SUBJECT` has begun.

    Each is a hash of the user followed by the time. It has the form of a session's id, so that
    replicas of every release store it and pass it on.
    """
    return [f"{prefix}{at_ms:012x}" for prefix in _hash_user(user, user.removeprefix(USER_PREFIX))]


def is_user_logged_out(revoked_dir: Path, name: str, subject: str, login_ms: int) -> bool:
    """Return whether the user's sessions were ended at or after `login_ms`."""
    prefixes = _hash_user(name, subject)
    ids = os.listdir(revoked_dir) if revoked_dir.is_dir() else ()
    return any(id.startswith(prefixes) and int(id[-12:], 16) >= login_ms for id in ids)


def _hash_user(name: str, subject: str) -> tuple[str, str]:
    # Subjects are case-sensitive, by section 2 of OpenID Connect Core.
    return hash_secret(f"name {name.casefold()}")[:20], hash_secret(f"subject {subject}")[:20]
