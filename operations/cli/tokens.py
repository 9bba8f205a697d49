"""`syncpoint token`: the daemon's API tokens, in the state directory and in the decision log."""

from __future__ import annotations

import logging
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from syncpoint._console import ExitCode, notify, print_json, print_line
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.passwords import TOKEN_PATTERN
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_local_time

from ..admin.roles import Role
from ..server.access.replication import MAX_TOKENS, synchronize, update_shared_access
from ..server.access.state_dir import StateDirectory
from ..server.access.tokens import USER_PREFIX, AccessToken, describe_start_limit
from ..server.shared_audit import CAPACITY, ClusterAuditLog
from .audit import load_audit_log, print_note
from .auditing import Recording, audited, load_daemon_context
from .identity import terminal_principal
from .loader import ConfigOptions, try_read_shared_access, try_with_log
from .options import CommonOptions, command

app = typer.Typer()


@command(app)
@audited(
    "create token",
    Role.ADMIN,
    recording=Recording.BY_COMMAND,
    load_context=load_daemon_context,
    creates_first_admin=True,
)
def create(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The name of its owner, for the audit log.")
    ],
    role: Annotated[
        Role,
        typer.Option(
            "--role", help="The permissions to grant; each role includes those before it."
        ),
    ],
    days: Annotated[
        float, typer.Option("--days", min=0.0001, max=3660, help="How long it is valid.")
    ] = 90,
    *,
    options: CommonOptions,
    may_start: Annotated[
        list[str] | None,
        typer.Option(
            "--may-start",
            metavar="FUNCTION",
            help="Let an app token start only this saga; repeat it for several.",
        ),
    ] = None,
    no_start: Annotated[
        bool, typer.Option("--no-start", help="Let an app token start no saga.")
    ] = False,
) -> int:
    """Create a token and print it. Only its hash is stored, so it cannot be shown again.

    Send it as `Authorization: Bearer TOKEN`, or enter it on the login page. It takes effect
    immediately, even in a running daemon, and with `shared_secret` in all replicas.
    """
    if may_start and no_start:
        raise ConfigurationError("--may-start contradicts --no-start: give one of them")
    limit = [] if no_start else may_start or None
    token, text = TokenAdmin(options).create(name, role, days, limit)
    if options.json:
        print_json({"token": text, **_token_to_json(token)})
        return ExitCode.OK
    print(text)
    print_note(
        f"{name} has the role {role} until {format_local_time(token.expires_ms)}; the token is "
        "not shown again"
    )
    return ExitCode.OK


@command(app, "list")
def list_tokens(options: CommonOptions) -> int:
    """Show the valid and expired tokens, without their secrets."""
    tokens = TokenAdmin(options).list_all()
    if options.json:
        print_json([_token_to_json(token) for token in tokens])
        return ExitCode.OK
    for token in tokens:
        expiry = "expired" if token.expired else f"until {format_local_time(token.expires_ms)}"
        line = f"{token.id}  {token.role:8}  {expiry:22}  {token.name}"
        if token.may_start is not None:
            line += f"  ({describe_start_limit(token.may_start)})"
        print_line(line)
    if not tokens:
        create = format_command("token", "create", "NAME", "--role", "operator")
        print_note(f"there are no tokens: `{create}` creates one")
    return ExitCode.OK


@command(app)
@audited(
    "revoke token", Role.ADMIN, recording=Recording.BY_COMMAND, load_context=load_daemon_context
)
def revoke(
    name: Annotated[
        str,
        typer.Argument(metavar="NAME|ID", help="All tokens of this name, or the one with this id."),
    ],
    options: ConfigOptions,
) -> int:
    """Revoke tokens. They are rejected from now on, and their sessions end.

    `oidc:NAME` or `oidc:SUBJECT`, as in the audit log, ends the sessions of a single sign-on user
    instead. Remove the user at the identity provider first, to prevent another login.
    """
    if (user := name.strip()).startswith(USER_PREFIX):
        TokenAdmin(options).end_sessions(user)
        print_line(f"ended the sessions of {user}, if there were any")
        _warn_of_unknown_user(user, load_audit_log(options))
        return ExitCode.OK
    if whole_token := TOKEN_PATTERN.fullmatch(name.strip()):
        name = whole_token[1]
    revoked = TokenAdmin(options).revoke(name)
    if not revoked:
        raise ConfigurationError(
            f"there is no token {name!r}: `syncpoint token list` shows them; for a user of single "
            "sign-on, write oidc:NAME"
        )
    for token in revoked:
        print_line(f"revoked {token.id} of {token.name}")
    return ExitCode.OK


class TokenAdmin:
    """The tokens of a configuration. Only creating a shared token needs the shared secret."""

    def __init__(self, options: ConfigOptions) -> None:
        coordinator, serve = options.load_for_command()
        self._secret_problem = options.find_missing_secrets().get("shared_secret")
        self._has_replicas = bool(serve.shared_secret or self._secret_problem)
        self._url = coordinator.log_url
        self._secret = serve.shared_secret
        self._directory = StateDirectory(Path(serve.folder))
        self._shared, self._problem = try_read_shared_access(self._url)

    def list_all(self) -> list[AccessToken]:
        """Return the unrevoked tokens of this machine and of the log, oldest first."""
        if self._has_replicas and self._problem:
            notify(f"tokens of other replicas may be missing: {self._problem}", logging.WARNING)
        shared = self._shared.trusted_tokens(self._secret)
        by_id = {token.id: token for token in (*self._directory.tokens.all(), *shared)}
        tokens = [token for token in by_id.values() if token.id not in self._shared.revoked]
        return sorted(tokens, key=lambda token: token.created_ms)

    def create(
        self, name: str, role: Role, days: float, may_start: list[str] | None
    ) -> tuple[AccessToken, str]:
        """Create a token and share it; return it with its text."""
        if self._secret_problem:
            raise ConfigurationError(self._secret_problem)
        if (
            self._secret
            and sum(not entry.token.expired for entry in self._shared.tokens) >= MAX_TOKENS
        ):
            raise ConfigurationError(
                f"replicas share at most {MAX_TOKENS} tokens: revoke one that is no longer used"
            )
        created = self._directory.create_token(terminal_principal(), name, role, days, may_start)
        if self._secret:
            problem = self._problem or try_with_log(
                self._url, lambda log: synchronize(self._directory, log, self._secret)
            )
        else:
            problem = "this configuration has no `shared_secret`" if self._shared.tokens else ""
        if problem:
            message = f"only daemons that use {self._directory.path} know this token: {problem}"
            notify(message, logging.WARNING)
        return created

    def revoke(self, name_or_id: str) -> list[AccessToken]:
        """Revoke tokens here and in the log, and return them.

        Raises:
            LogUnavailable: Other replicas may still accept the tokens.
        """
        local = self._directory.revoke_token(terminal_principal(), name_or_id)
        shared = [
            token
            for token in self._shared.trusted_tokens("")
            if name_or_id in (token.id, token.name)
        ]
        tokens = {token.id: token for token in (*shared, *local)}
        expiries = {id: token.expires_ms for id, token in tokens.items()}
        if (self._has_replicas or shared) and (problem := self._try_publish(revoked=expiries)):
            raise LogUnavailable(
                f"{name_or_id} is revoked only in {self._directory.path}, so run this again, or on "
                f"every replica: {problem}"
            )
        if self._problem:
            notify(f"tokens in the decision log are not revoked: {self._problem}", logging.WARNING)
        return list(tokens.values())

    def end_sessions(self, user: str) -> None:
        """End the sessions of `oidc:NAME` or `oidc:SUBJECT`, here and through the log.

        Raises:
            LogUnavailable: Other replicas may still accept the sessions.
        """
        if user == USER_PREFIX:
            raise ConfigurationError(f"{user} names no user: write it as oidc:ann@example.com")
        logouts = self._directory.end_sessions(terminal_principal(), user)
        if problem := self._try_publish(logouts=logouts):
            raise LogUnavailable(
                f"the sessions of {user} are ended only in {self._directory.path}, so if there are "
                f"replicas, run this again or on each of them: {problem}"
            )
        if not self._has_replicas:
            path = self._directory.path
            notify(f"this affects daemons that use {path} or have a `shared_secret`", logging.INFO)

    def _try_publish(
        self, *, revoked: dict[str, int] | None = None, logouts: dict[str, int] | None = None
    ) -> str:
        """Add revocations or logouts to the log, and return why that failed, or an empty string."""

        async def publish(log: Log) -> None:
            await update_shared_access(
                log, lambda state: state.merged(now_ms(), revoked=revoked, logouts=logouts)
            )

        return self._problem or try_with_log(self._url, publish)


def _warn_of_unknown_user(user: str, audit: ClusterAuditLog) -> None:
    """Point out a possible misspelling. Sessions are not stored, so only actions identify users."""
    entries = audit.read(limit=CAPACITY).entries
    names = {entry.by.casefold() for entry in entries if entry.by.startswith(USER_PREFIX)}
    subject = f", subject {user.removeprefix(USER_PREFIX)}"
    if user.casefold() in names or any(entry.source.endswith(subject) for entry in entries):
        return
    message = f"{user} has no recent action in the audit log, so check the spelling"
    if matches := get_close_matches(user.casefold(), names, 1, cutoff=0.9):
        message += f"; did you mean {matches[0]}?"
    notify(message, logging.WARNING)


def _token_to_json(token: AccessToken) -> dict[str, object]:
    """Return the token's fields for `--json`, without its secret."""
    return {
        "id": token.id,
        "name": token.name,
        "role": token.role,
        "created_ms": token.created_ms,
        "expires_ms": token.expires_ms,
        "expired": token.expired,
        "may_start": token.may_start,
    }
