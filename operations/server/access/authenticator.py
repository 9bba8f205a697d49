"""Authentication by bearer token, session cookie or one-time login link."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import re
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

import msgspec
from starlette.datastructures import Headers
from starlette.requests import cookie_parser

from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.runtime.log_setup import emit

from ..errors import HTTPProblem
from .hosts import (
    FORWARDING_HEADERS,
    TrustedProxies,
    is_private_address,
    normalize_authority,
    parse_host_name,
)
from .limits import LoginThrottle, RateLimiter
from .replication import AccessReplicator, derive_key
from .sessions import BrowserSession, SessionManager, User
from .state_dir import StateDirectory
from .tokens import AccessToken, AuthMethod, Principal, hash_secret

logger = logging.getLogger("syncpoint.server")

LINK_SECONDS = 600
LINK_TOKEN_DAYS = 0.5
MAX_PROXY_WARNINGS = 10


_TOKEN_HINT = "send `Authorization: Bearer TOKEN`, with one from `syncpoint token create`"
_RATE_LIMIT_HINT = (
    "send fewer requests, or use your own token; clients behind a proxy share a limit unless it "
    "is in `proxies` of the table [serve]"
)


class Authenticator:
    """Authenticates and rate-limits the clients of one daemon.

    `loopback` means that only this machine can reach the daemon, and `secure` that browsers connect
    over TLS. `hosts` are the accepted host names in addition to loopback.
    """

    def __init__(
        self,
        state_dir: StateDirectory,
        config: ServerConfig,
        *,
        loopback: bool = True,
        secure: bool = False,
    ) -> None:
        state_dir.create()
        state_dir.tokens.all()  # fail at startup if the token file is unreadable
        self.state_dir = state_dir
        self.config = config
        self.loopback = loopback
        self.secure = secure or config.behind_tls_proxy or bool(config.hosts)
        self.authorities = frozenset(filter(None, map(normalize_authority, config.hosts)))
        self.hosts = frozenset(map(parse_host_name, self.authorities))
        self.proxies = TrustedProxies(config.proxies)
        secret = config.shared_secret
        key = derive_key(secret, "sessions") if secret else state_dir.session_key()
        self._replicator: AccessReplicator | None = None
        self.cookie_name = _cookie_name(key, secure=self.secure, path=config.path)
        self.sessions = SessionManager(key, state_dir.tokens, state_dir.logouts, config.oidc)
        self._rate_limiter = RateLimiter(config.requests_per_second)
        self._login_throttle = LoginThrottle()
        self._link: _LoginLink | None = None
        self._warned_proxies: set[str] = set()

    async def replicate(self, get_log: Callable[[], Log]) -> None:
        """Share tokens and logouts through the log until cancelled, if there is a shared secret."""
        if secret := self.config.shared_secret:
            self._replicator = AccessReplicator(self.state_dir, get_log, secret)
            await self._replicator.run()

    async def catch_up(self) -> None:
        """Exchange tokens and logouts with the other replicas now, if they are shared."""
        if self._replicator is not None:
            await self._replicator.catch_up()

    def has_credentials(self, headers: Headers) -> bool:
        """Return whether a request has a token or a session cookie, valid or not."""
        return get_bearer_token(headers) is not None or self.cookie_name in headers.get(
            "cookie", ""
        )

    def check_rate_limit(self, client: str) -> None:
        """Count a client's request; raise a 429 problem if it exceeds the rate limit."""
        if wait := self._rate_limiter.acquire(client):
            headers = {"Retry-After": str(int(wait) + 1)}
            raise HTTPProblem(429, "too many requests", _RATE_LIMIT_HINT, headers=headers)

    def client_address(self, peer: str, headers: Headers) -> str:
        """Return a request's originating address, warning once about each untrusted proxy."""
        may_be_proxy = (
            peer not in self._warned_proxies
            and len(self._warned_proxies) < MAX_PROXY_WARNINGS
            and is_private_address(peer)
        )
        if (
            may_be_proxy
            and any(header in headers for header in FORWARDING_HEADERS)
            and not self.proxies.is_trusted(peer)
        ):
            self._warned_proxies.add(peer)
            message = (
                "ignoring forwarding headers from the untrusted proxy at {address}, so all its "
                "clients share one rate limit: add it to `proxies` of the table [serve]"
            )
            emit(logger, logging.WARNING, "unnamed-proxy", message, address=peer)
        return self.proxies.client_address(peer, headers)

    def authenticate(self, headers: Headers, *, cookies: bool) -> AuthenticatedClient | None:
        """Return the client that sent a request, or None if it is anonymous.

        Invalid credentials count as none, so anonymous routes still work with them. On other
        routes, `reject_invalid_credentials` reports the error.
        """
        with suppress(ConfigurationError):  # the token file is unreadable
            if (text := get_bearer_token(headers)) is not None:
                token = self.state_dir.tokens.find(text)
                return None if token is None else AuthenticatedClient(token, None)
            cookie = (
                cookie_parser(headers.get("cookie", "")).get(self.cookie_name) if cookies else None
            )
            session = None if cookie is None else self.sessions.read(cookie)
            return None if session is None else AuthenticatedClient(session.token, session)
        return None

    async def reject_invalid_credentials(
        self, headers: Headers, address: str, *, cookies: bool
    ) -> None:
        """Raise a 401 problem for an invalid token (after a delay) or a foreign `Authorization`."""
        if (text := get_bearer_token(headers)) is not None:
            await self.verify_token(text, address)
        elif "authorization" in headers and not cookies:
            raise HTTPProblem(
                401,
                "the header `Authorization` holds no token of this daemon",
                f"{_TOKEN_HINT}; a proxy with a login of its own has to leave out /api/",
                headers={"WWW-Authenticate": "Bearer"},
            )

    def is_still_valid(self, client: AuthenticatedClient) -> bool:
        """Return whether a client's token or session is still valid."""
        if client.session is None:
            return self.state_dir.tokens.get(client.token.id) is not None
        return self.sessions.read(client.session.cookie) is not None

    async def verify_token(self, text: str, address: str) -> AccessToken:
        """Return the token for `text`; if it is invalid, raise a 401 problem after a delay."""
        token = self.state_dir.tokens.find(text)
        if token is None:
            await self._reject_login(address, "this token is wrong, has expired or was revoked")
        return token

    async def _reject_login(self, address: str, reason: str) -> NoReturn:
        wait = self._login_throttle.record_failure(address)
        log_refused_login(address, reason)
        await asyncio.sleep(wait)
        raise HTTPProblem(401, reason, _TOKEN_HINT, headers={"WWW-Authenticate": "Bearer"})

    def create_login_link(self, by: Principal) -> str:
        """Return a path that logs in its first visitor as `by`, valid for ten minutes."""
        code = secrets.token_urlsafe(32)
        self._link = _LoginLink(hash_secret(code), time.monotonic() + LINK_SECONDS, by)
        return f"{self.config.path}/login?once={code}"

    async def redeem_login_link(self, code: str, address: str) -> AccessToken:
        """Exchange a login link's code for a token; raise a 401 problem if used or expired."""
        link = self._link
        matches = link is not None and hmac.compare_digest(link.digest, hash_secret(code))
        if link is None or not matches or time.monotonic() > link.expires_at:
            await self._reject_login(
                address, "this link has expired: it works once, within ten minutes"
            )
        self._link = None
        name = re.sub(r"[^\w.@+-]", "-", link.by.name)[:64]
        create = self.state_dir.create_token
        token, _ = await asyncio.to_thread(create, link.by, name, link.by.role, LINK_TOKEN_DAYS)
        await self.catch_up()
        return token


class AuthenticatedClient(msgspec.Struct, frozen=True):
    """A client with a valid token. `session` is None if it sent the token itself."""

    token: AccessToken | User
    session: BrowserSession | None

    def to_principal(self, source: str) -> Principal:
        """Return the client's identity for a request that came from `source`."""
        auth_method: AuthMethod = "token" if self.session is None else "session"
        if isinstance(self.token, User):  # names can change, and need not be unique
            source += f", subject {self.token.id}"
            return Principal(self.token.name, self.token.role, auth_method, source)
        return Principal(
            self.token.name, self.token.role, auth_method, source, self.token.may_start
        )


class _LoginLink(msgspec.Struct, frozen=True):
    digest: str
    expires_at: float
    by: Principal


def log_refused_login(address: str, reason: str) -> None:
    """Report a failed login in the daemon's log."""
    message = "a login from {address} was refused: {reason}"
    emit(logger, logging.WARNING, "login-refused", message, address=address, reason=reason)


def get_bearer_token(headers: Headers) -> str | None:
    """Return the bearer token if it has Syncpoint's prefix; it is not verified here.

    Credentials that a proxy passes on are ignored. Browsers also attach those to cross-site
    requests, so they do not prove the user's intent.
    """
    scheme, _, text = headers.get("authorization", "").partition(" ")
    text = text.strip()
    return text if scheme.lower() == "bearer" and text.startswith("syncpoint_") else None


def _cookie_name(key: bytes, *, secure: bool, path: str) -> str:
    """Return a cookie name that is unique to the daemons that share a session key.

    Browsers share cookies between the ports of a host. The prefixes make them reject a cookie set
    without TLS or by another host.
    """
    prefix = ""
    if secure:
        prefix = "__Secure-" if path else "__Host-"  # `__Host-` requires the path "/"
    return f"{prefix}syncpoint-{hmac.new(key, b'cookie', hashlib.sha256).hexdigest()[:8]}"
