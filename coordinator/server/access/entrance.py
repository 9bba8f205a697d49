"""Authentication by bearer token, session cookie or one-time login link."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import re
import secrets
import time
from contextlib import suppress
from typing import NoReturn

import msgspec
from starlette.datastructures import Headers
from starlette.requests import cookie_parser

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.logs import log_event
from syncpoint.coordinator.server.access.folder import AccessFolder
from syncpoint.coordinator.server.access.hosts import authority_of, name_of
from syncpoint.coordinator.server.access.limits import Failures, Rates
from syncpoint.coordinator.server.access.proxies import HEADERS, Proxies, is_near
from syncpoint.coordinator.server.access.sessions import Session, Sessions
from syncpoint.coordinator.server.access.tokens import Token, digest
from syncpoint.coordinator.server.principal import Principal, Way
from syncpoint.coordinator.server.problems import Problem

logger = logging.getLogger("syncpoint.server")

LINK_SECONDS = 600
LINK_DAYS = 0.5
TOLD_MOST = 10


class Visitor(msgspec.Struct, frozen=True):
    """A client with a valid token. `session` is None if it sent the token itself."""

    token: Token
    session: Session | None

    @property
    def principal(self) -> Principal:
        way: Way = "token" if self.session is None else "session"
        return Principal(self.token.name, self.token.role, way)


class _Link(msgspec.Struct, frozen=True):
    digest: str
    until: float
    by: Principal


class Entrance:
    """Authenticates and rate-limits the clients of one daemon.

    `loopback` means that only this machine can reach the daemon, and `secure` that browsers connect
    over TLS. `hosts` are the accepted host names in addition to loopback. The other parameters are
    the `[serve]` settings of the same name.
    """

    def __init__(
        self,
        state_dir: AccessFolder,
        *,
        loopback: bool = True,
        secure: bool = False,
        hosts: tuple[str, ...] = (),
        proxies: tuple[str, ...] = (),
        path: str = "",
        open_metrics: bool = False,
        open_lra: bool = False,
        per_second: float = 100.0,
    ) -> None:
        state_dir.make()
        state_dir.tokens.all()  # fail at startup if the token file is unreadable
        self.folder = state_dir
        self.loopback = loopback
        self.secure = secure or bool(hosts)
        self.authorities = frozenset(filter(None, map(authority_of, hosts)))
        self.hosts = frozenset(map(name_of, self.authorities))
        self.proxies = Proxies(proxies)
        self.path = path
        self.open_metrics = open_metrics
        self.open_lra = open_lra
        key = state_dir.key()
        self.cookie = _cookie_name(key, secure=self.secure, path=path)
        self.sessions = Sessions(key, state_dir.tokens, state_dir.path / "ended")
        self._rates = Rates(per_second)
        self._failures = Failures()
        self._link: _Link | None = None
        self._told: set[str] = set()

    def count(self, client: str) -> None:
        """Count a client's request; raise a 429 problem if it exceeds the rate limit."""
        if wait := self._rates.wait(client):
            headers = {"Retry-After": str(int(wait) + 1)}
            raise Problem(429, "too many requests", _ASK_LESS, headers=headers)

    def address_of(self, peer: str, headers: Headers) -> str:
        """Return a request's originating address, warning once about each untrusted proxy."""
        may_be_proxy = peer not in self._told and len(self._told) < TOLD_MOST and is_near(peer)
        if (
            may_be_proxy
            and any(header in headers for header in HEADERS)
            and not self.proxies.name(peer)
        ):
            self._told.add(peer)
            message = (
                "ignoring forwarding headers from the untrusted proxy at %s, so all its clients "
                "share one rate limit: add it to `proxies` of the table [serve]"
            )
            log_event(logger, logging.WARNING, "unnamed-proxy", message, peer, address=peer)
        return self.proxies.visitor(peer, headers)

    def recognise(self, headers: Headers, *, cookies: bool) -> Visitor | None:
        """Return the client that sent a request, or None if it is anonymous.

        Invalid credentials count as none, so anonymous routes still work with them. On other
        routes, `reject_invalid_credentials` reports the error.
        """
        with suppress(ConfigurationError):  # the token file is unreadable
            if (text := token_in(headers)) is not None:
                token = self.folder.tokens.find(text)
                return None if token is None else Visitor(token, None)
            cookie = cookie_parser(headers.get("cookie", "")).get(self.cookie) if cookies else None
            session = None if cookie is None else self.sessions.read(cookie)
            return None if session is None else Visitor(session.token, session)
        return None

    async def refuse(self, headers: Headers, address: str, *, cookies: bool) -> None:
        """Raise a 401 problem for an invalid token (after a delay) or a foreign `Authorization`."""
        if (text := token_in(headers)) is not None:
            await self.check(text, address)
        elif "authorization" in headers and not cookies:
            raise Problem(
                401,
                "the header `Authorization` holds no token of this daemon",
                f"{_SEND_TOKEN}; a proxy with a login of its own has to leave out /api/",
                headers={"WWW-Authenticate": "Bearer"},
            )

    def stands(self, client: Visitor) -> bool:
        """Return whether a client's token or session is still valid."""
        if client.session is None:
            return self.folder.tokens.get(client.token.id) is not None
        return self.sessions.read(client.session.cookie) is not None

    async def check(self, text: str, address: str) -> Token:
        """Return the token for `text`; if it is invalid, raise a 401 problem after a delay."""
        token = self.folder.tokens.find(text)
        if token is None:
            await self._refuse(address, "this token is wrong, has expired or was revoked")
        return token

    async def _refuse(self, address: str, reason: str) -> NoReturn:
        wait = self._failures.wait(address)
        message = "a login from %s was refused: %s"
        log_event(
            logger, logging.WARNING, "login-refused", message, address, reason, address=address
        )
        await asyncio.sleep(wait)
        raise Problem(401, reason, _SEND_TOKEN, headers={"WWW-Authenticate": "Bearer"})

    def link_once(self, by: Principal) -> str:
        """Return a path that logs in its first visitor as `by`, valid for ten minutes."""
        code = secrets.token_urlsafe(32)
        self._link = _Link(digest(code), time.monotonic() + LINK_SECONDS, by)
        return f"{self.path}/login?once={code}"

    async def use_link(self, code: str, address: str) -> Token:
        """Exchange a login link's code for a token; raise a 401 problem if used or expired."""
        link = self._link
        matches = link is not None and hmac.compare_digest(link.digest, digest(code))
        if link is None or not matches or time.monotonic() > link.until:
            await self._refuse(address, "this link has expired: it works once, within ten minutes")
        self._link = None
        name = re.sub(r"[^\w.@+-]", "-", link.by.name)[:64]
        create = self.folder.create_token
        token, _ = await asyncio.to_thread(create, link.by, name, link.by.role, LINK_DAYS)
        return token


def token_in(headers: Headers) -> str | None:
    """Return the bearer token if it has Syncpoint's prefix; it is not verified here.

    Credentials that a proxy passes on are ignored. Browsers also attach those to cross-site
    requests, so they do not prove the user's intent.
    """
    scheme, _, text = headers.get("authorization", "").partition(" ")
    text = text.strip()
    return text if scheme.lower() == "bearer" and text.startswith("syncpoint_") else None


def _cookie_name(key: bytes, *, secure: bool, path: str) -> str:
    """Return a cookie name that is unique to the daemons that share a state directory.

    Browsers share cookies between the ports of a host. The prefixes make them reject a cookie set
    without TLS or by another host.
    """
    prefix = "" if not secure else "__Secure-" if path else "__Host-"
    return f"{prefix}syncpoint-{hmac.new(key, b'cookie', hashlib.sha256).hexdigest()[:8]}"


_SEND_TOKEN = "send `Authorization: Bearer TOKEN`, with one from `syncpoint token create`"
_ASK_LESS = (
    "send fewer requests, or use your own token; clients behind a proxy share a limit unless it "
    "is in `proxies` of the table [serve]"
)
