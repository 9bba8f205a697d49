"""Browser sessions: signed cookies that refer to a token.

A cookie contains the token's id but not its secret, so a session ends at the latest when its token
expires or is revoked. Sessions and logouts both survive a restart of the daemon.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from pathlib import Path

import msgspec
from itsdangerous import BadSignature, URLSafeTimedSerializer

from syncpoint.coordinator.runtime.files import make_durable, one_at_a_time
from syncpoint.coordinator.server.access.tokens import Token, Tokens
from syncpoint.coordinator.server.problems import Problem

SECONDS_MAX = 12 * 3600
"""Maximum lifetime of a session."""


class Session(msgspec.Struct, frozen=True):
    """A logged-in browser. `csrf` is the token that its forms must submit."""

    cookie: str
    id: str
    token: Token
    csrf: str


class Sessions:
    """Creates, validates and revokes session cookies.

    `revoked_dir` has an empty file for each logged-out session until that session would have
    expired. It is next to the signing key, so all daemons that use the key share it.
    """

    def __init__(self, key: bytes, tokens: Tokens, revoked_dir: Path) -> None:
        self._key = key
        self._tokens = tokens
        self._signer = URLSafeTimedSerializer(key, salt="session")
        self._ended = revoked_dir

    def begin(self, token: Token) -> str:
        """Return a cookie value for a new session of `token`."""
        return str(self._signer.dumps([secrets.token_hex(16), token.id]))

    def read(self, cookie: str) -> Session | None:
        """Return the session of a cookie, or None if it is forged, expired or revoked."""
        try:
            id, token_id = self._signer.loads(cookie, max_age=SECONDS_MAX)
        except BadSignature:
            return None
        token = self._tokens.get(token_id)
        if token is None or (self._ended / id).exists():
            return None
        csrf = hmac.new(self._key, f"csrf {id}".encode(), hashlib.sha256).hexdigest()
        return Session(cookie, id, token, csrf)

    def end(self, session: Session) -> None:
        """Invalidate a session, including any copies of its cookie.

        Raises:
            HTTPProblem: The revocation could not be stored.
        """
        try:
            with one_at_a_time(self._ended.with_name("lock")):
                self._ended.mkdir(mode=0o700, exist_ok=True)
                for marker in self._ended.iterdir():
                    if marker.stat().st_mtime < time.time() - SECONDS_MAX:
                        marker.unlink()
                (self._ended / session.id).touch(mode=0o600)
                make_durable(self._ended)
                make_durable(self._ended.parent)
        except OSError as error:
            raise Problem(
                503,
                f"you are still logged in: {self._ended} cannot be written: {error.strerror}",
                "fix that and log out again, or revoke the token: `syncpoint token revoke NAME`",
            ) from error
