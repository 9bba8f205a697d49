"""The tokens and logouts that replicas share through the decision log.

Application processes can read and write the log. It therefore holds only hashes of tokens, and
each token is signed with the replicas' `shared_secret`, which is never stored. Revocations and
logouts only take access away, so they need no signature.

A process that can write the log can thus revoke tokens, and undo a revocation that no replica's
directory remembers, but cannot create a token or forge a session. Rate limits and charts are not
shared.

Requests are always checked against a replica's state directory, which is kept in step with the log,
so known tokens work during a log outage and after a restart. The directory also remembers which
tokens it has shared. One of those that has left the token file was revoked here, by any release,
and is then revoked in the log, even after the log was restored from a backup.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.registers import RegisterSpace, RegisterValue, read_sealed_register
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.posix import exclusive_file_lock, replace_file
from syncpoint.coordinator.runtime.scheduling import now_ms, run_background_job

from .state_dir import StateDirectory
from .tokens import AccessToken, read_logouts, store_logouts

SPACE = "access"
NAME = "state"
MAX_TOKENS = 500
MAX_REVOCATIONS = 2_000
MAX_LOGOUTS = 1_000

SessionId = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
"""A session's id is also a file name, so nothing else is accepted from the log."""
Timestamp = Annotated[int, msgspec.Meta(ge=0, le=2**43)]


class SignedToken(msgspec.Struct, frozen=True):
    """A token's stored form, with proof that a holder of the shared secret published it."""

    token: AccessToken
    signature: str


class SharedAccess(msgspec.Struct, frozen=True):
    """The shared state. `revoked` and `logouts` map ids to the time when they expire anyway."""

    tokens: tuple[SignedToken, ...] = ()
    revoked: dict[str, int] = {}
    logouts: dict[SessionId, Timestamp] = {}

    def trusted_tokens(self, secret: str) -> list[AccessToken]:
        """Return the tokens that were signed with `secret`, or all if it is empty."""
        return [
            signed.token
            for signed in self.tokens
            if not secret
            or hmac.compare_digest(signed.signature.encode(), _sign(signed.token, secret).encode())
        ]

    def merged(
        self,
        now_ms: int,
        *,
        secret: str = "",
        tokens: Sequence[AccessToken] = (),
        revoked: Mapping[str, int] | None = None,
        logouts: Mapping[str, int] | None = None,
    ) -> SharedAccess:
        """Return the state with these additions, and without what has expired.

        Tokens beyond `MAX_TOKENS` are left out. Of the rest, those that expire last are kept.
        """
        all_revoked = {**self.revoked, **(revoked or {})}
        trusted = {token.id for token in self.trusted_tokens(secret)}
        added = [SignedToken(new, _sign(new, secret)) for new in tokens if new.id not in trusted]
        valid = [
            signed
            for signed in (*self.tokens, *added)
            if signed.token.id not in all_revoked and signed.token.expires_ms > now_ms
        ]
        return SharedAccess(
            tuple(valid[:MAX_TOKENS]),
            _latest(all_revoked, now_ms, MAX_REVOCATIONS),
            _latest({**(logouts or {}), **self.logouts}, now_ms, MAX_LOGOUTS),
        )


def derive_key(secret: str, purpose: str) -> bytes:
    """Derive a key for one purpose from the shared secret."""
    return hmac.digest(secret.encode(), f"syncpoint {purpose}".encode(), "sha256")


def find_revocations(known: Mapping[str, int], present: Collection[str]) -> dict[str, int]:
    """Return the tokens that a token file once had and no longer has, with their expiry."""
    return {id: expires_ms for id, expires_ms in known.items() if id not in present}


async def read_shared_access(log: Log) -> SharedAccess:
    """Read the shared state, or raise `LogUnavailable` or `ConfigurationError`."""
    return _decode(await RegisterSpace(log, SPACE).read(NAME))


async def read_sealed_access(url: str) -> SharedAccess:
    """Like `read_shared_access`, for a log that is sealed for an upgrade of its server."""
    return _decode(await read_sealed_register(url, SPACE, NAME))


async def update_shared_access(
    log: Log, change: Callable[[SharedAccess], SharedAccess]
) -> SharedAccess:
    """Apply an idempotent change atomically, and return the state after it."""
    registers = RegisterSpace(log, SPACE)
    while True:
        stored = await registers.read(NAME)
        before = _decode(stored)
        after = change(before)
        if after == before or await registers.compare_and_set(
            NAME, msgspec.json.encode(after).decode(), stored
        ):
            return after


def _decode(value: RegisterValue | None) -> SharedAccess:
    try:
        return msgspec.json.decode("{}" if value is None else value.text, type=SharedAccess)
    except msgspec.DecodeError as error:
        raise ConfigurationError(
            f"the tokens in the decision log cannot be read ({error}): upgrade Syncpoint if a "
            f"newer version wrote them, or else delete the attempt {NAME!r} of the key space "
            f"{SPACE!r} from the log's store"
        ) from error


def _sign(token: AccessToken, secret: str) -> str:
    fields = token.id, token.name, token.role, token.digest, token.created_ms, token.expires_ms
    return hmac.digest(derive_key(secret, "tokens"), msgspec.json.encode(fields), "sha256").hex()


def _latest(expiries: Mapping[str, int], now_ms: int, limit: int) -> dict[str, int]:
    valid = sorted((ms, id) for id, ms in expiries.items() if ms > now_ms)
    return {id: ms for ms, id in valid[-limit:]}


# Replication to and from a state directory

logger = logging.getLogger("syncpoint.server")

SYNC_INTERVAL = 1.0
REQUEST_TIMEOUT = 2.0
"""How long a request waits for a synchronization."""


async def synchronize(state_dir: StateDirectory, log: Log, secret: str) -> SharedAccess:
    """Exchange tokens, revocations and logouts with the log once, and return the log's state."""
    tokens, known, logouts = await asyncio.to_thread(_read_directory, state_dir)
    revoked = find_revocations(known, {token.id for token in tokens})
    shared = await update_shared_access(
        log,
        lambda state: state.merged(
            now_ms(), secret=secret, tokens=tokens, revoked=revoked, logouts=logouts
        ),
    )
    await asyncio.to_thread(_write_directory, state_dir, shared, secret, tokens)
    return shared


def _read_directory(
    state_dir: StateDirectory,
) -> tuple[list[AccessToken], dict[str, int], dict[str, int]]:
    with exclusive_file_lock(state_dir.path / "lock"):
        return state_dir.tokens.all(), _read_known(state_dir), read_logouts(state_dir.logouts)


def _read_known(state_dir: StateDirectory) -> dict[str, int]:
    """Return the expiry of each shared token. Deleting the token file revokes nothing."""
    with suppress(FileNotFoundError, msgspec.DecodeError):
        if state_dir.tokens.path.exists():
            return msgspec.json.decode(state_dir.known_tokens.read_bytes(), type=dict[str, int])
    return {}


def _write_directory(
    state_dir: StateDirectory, shared: SharedAccess, secret: str, offered: list[AccessToken]
) -> None:
    trusted = shared.trusted_tokens(secret)
    with exclusive_file_lock(state_dir.path / "lock"):
        # Read again, because a command may have changed the file in the meantime.
        tokens = state_dir.tokens.all()
        known = _read_known(state_dir)
        seen = {*known, *(token.id for token in (*tokens, *offered))}
        updated = [token for token in tokens if token.id not in shared.revoked]
        updated += [token for token in trusted if token.id not in seen]
        if not state_dir.tokens.path.exists():
            state_dir.known_tokens.unlink(missing_ok=True)
        if updated != tokens:
            state_dir.tokens.replace_all(updated)
        expiries = known | {token.id: token.expires_ms for token in trusted}
        unexpired = {id: expires_ms for id, expires_ms in expiries.items() if expires_ms > now_ms()}
        if unexpired != known:
            replace_file(state_dir.known_tokens, msgspec.json.encode(unexpired))
        store_logouts(state_dir.logouts, shared.logouts)


class AccessReplicator:
    """A daemon's synchronization, every `SYNC_INTERVAL` and on demand.

    `get_log` returns the open decision log, or raises `TransactionError`.
    """

    def __init__(self, state_dir: StateDirectory, get_log: Callable[[], Log], secret: str) -> None:
        self._state_dir = state_dir
        self._get_log = get_log
        self._secret = secret
        self._lock = asyncio.Lock()
        self._started = 0
        self._problem = ""

    async def run(self) -> None:
        """Synchronize until cancelled."""
        await run_background_job(
            "shared-access", self._synchronize, SYNC_INTERVAL, immediately=True
        )

    async def catch_up(self) -> None:
        """Synchronize now, or give up after `REQUEST_TIMEOUT`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT):
                await self._synchronize()

    async def _synchronize(self) -> None:
        started_before = self._started
        async with self._lock:
            if self._started != started_before:
                return  # concurrent callers share a round that began after their call
            self._started += 1
            try:
                log = self._get_log()
            except TransactionError:
                return  # the daemon reports that it is waiting for the log
            try:
                shared = await synchronize(self._state_dir, log, self._secret)
            except (TransactionError, OSError) as error:
                self._report(one_line(error))
                return
            is_foreign = len(shared.trusted_tokens(self._secret)) < len(shared.tokens)
            self._report("some were signed with another `shared_secret`" if is_foreign else "")

    def _report(self, problem: str) -> None:
        if problem and problem != self._problem:
            message = "tokens are not shared with other replicas: {reason}"
            emit(logger, logging.WARNING, "tokens-not-shared", message, reason=problem)
        self._problem = problem
