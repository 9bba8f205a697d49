"""The role check and the audit records of commands that change state.

A command holds the credentials of the decision log, so the role check prevents mistakes, not
attacks.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, auto
from pathlib import Path
from typing import Annotated, Any, cast

import msgspec
import typer

from syncpoint._console import ExitCode, notify
from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.errors import AuditUnavailable, ConfigurationError
from syncpoint.coordinator.log.base import Log

from ..admin.resolve import parse_reason
from ..admin.roles import Role
from ..server.access.state_dir import StateDirectory
from ..server.access.tokens import Principal, find_token
from ..server.audit import AuditEntry, AuditLog, build_entry
from ..server.shared_audit import ClusterAuditLog
from .identity import acting_as, command_source, terminal_principal
from .loader import (
    ConfigOptions,
    load_default_serve_config,
    load_tokens,
    run_with_log,
    try_with_log,
)

SHORT_TIMEOUT = 3.0
"""How long to wait for a decision log that the command can do without, or that has just failed."""
LONG_TIMEOUT = 15.0

_OUTCOME_BY_EXIT_CODE: dict[int, str] = {
    ExitCode.OK: "done",
    ExitCode.PENDING: "incomplete: work remains",
    ExitCode.NEEDS_ATTENTION: "refused, or needs attention",
    ExitCode.NOT_FOUND: "refused: not found",
}


TokenOption = Annotated[
    str | None,
    typer.Option(
        "--token",
        envvar="SYNCPOINT_CLI_TOKEN",
        metavar="TOKEN",
        help="Act with the name and role of this token. Other users can see it in the process "
        "list, so prefer the variable.",
    ),
]


_outcomes: ContextVar[list[tuple[str, Sequence[str]]]] = ContextVar("syncpoint_outcomes")


class Recording(Enum):
    """When a command's audit lines reach the decision log."""

    REQUIRED = auto()
    """Before the action, which does not run unless its announcement is durable."""
    BEST_EFFORT = auto()
    """Before the action if possible. For recovery, which must also run if the log is full."""
    AFTERWARDS = auto()
    """After a successful action. For commands that replace the log."""
    BY_COMMAND = auto()
    """After the action, which writes the lines to the state directory itself."""


class AuditContext(msgspec.Struct, frozen=True):
    """Where a command's tokens and audit log are.

    Attributes:
        serve: The daemon's settings, with its state directory.
        token_log_url: The decision log that has the shared tokens before the command runs.
        audit_log_url: The decision log that receives the command's audit lines.
        requires_token: The value of `require_cli_token`.
    """

    serve: ServerConfig
    token_log_url: str
    audit_log_url: str
    requires_token: bool


ContextLoader = Callable[[Mapping[str, Any]], AuditContext]
"""A function that returns the context for a command's arguments."""


class AuditedAction(msgspec.Struct, frozen=True):
    """How a command is audited; see `audited`."""

    name: str
    role: Role
    target: Sequence[str]
    recording: Recording
    load_context: ContextLoader
    creates_first_admin: bool


def load_daemon_context(arguments: Mapping[str, Any]) -> AuditContext:
    """Load the context from the argument `options`, which may have both `--app` and `--config`.

    With only `--app`, `require_cli_token` is read from `SYNCPOINT_CONFIG` or `./syncpoint.toml`.
    """
    options: ConfigOptions = arguments["options"]
    coordinator, serve = options.load_for_command()
    has_file = options.config or not options.application
    requires_token = (serve if has_file else load_default_serve_config()).require_cli_token
    return AuditContext(serve, coordinator.log_url, coordinator.log_url, requires_token)


def _load_context(arguments: Mapping[str, Any]) -> AuditContext:
    arguments["options"].require_one_source()
    return load_daemon_context(arguments)


def set_outcome(text: str, targets: Sequence[str] = ()) -> None:
    """Set the running command's outcome for the audit log. It must hold no application data."""
    _outcomes.get([]).append((text, targets))


def audited[Command: Callable[..., int]](
    action: str,
    role: Role,
    *,
    target: Sequence[str] = (),
    recording: Recording = Recording.REQUIRED,
    load_context: ContextLoader = _load_context,
    creates_first_admin: bool = False,
) -> Callable[[Command], Command]:
    """Add `--token` to a command, check the role before it runs, and record it in the audit log.

    The command's parameters `reason` and `dry_run` are used if it has them.
    A dry run needs the role but is not recorded.

    Args:
        action: The action's name in the audit log, the same as in the API.
        role: The role that a token must have.
        target: The names of the parameters that identify what the command acts on.
        recording: When the lines reach the decision log.
        load_context: Finds the tokens and the audit log. By default, it uses the parameter
            `options`, which must have only one of `--app` and `--config`.
        creates_first_admin: Require no token while there is no `admin` token, even with
            `require_cli_token`. There would be no other way to get the first one.
    """
    spec = AuditedAction(action, role, target, recording, load_context, creates_first_admin)

    def decorate(command: Command) -> Command:
        signature = inspect.signature(command, eval_str=True)

        @functools.wraps(command)
        def run(*positional: Any, token: str | None = None, **keywords: Any) -> int:
            bound = signature.bind(*positional, **keywords)
            bound.apply_defaults()
            arguments = bound.arguments
            outcomes: list[tuple[str, Sequence[str]]] = []
            previous = _outcomes.set(outcomes)
            try:
                body = functools.partial(command, **arguments)
                return _run_audited(body, spec, arguments, token, outcomes)
            finally:
                _outcomes.reset(previous)

        option = inspect.Parameter(
            "token", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=TokenOption
        )
        parameters = [*signature.parameters.values(), option]
        vars(run).update(__signature__=signature.replace(parameters=parameters), audited=spec)
        return cast(Command, run)

    return decorate


def _run_audited(
    body: Callable[[], int],
    action: AuditedAction,
    arguments: Mapping[str, Any],
    token: str | None,
    outcomes: Sequence[tuple[str, Sequence[str]]],
) -> int:
    """Check the caller's role, run `body` and audit it. The last of `outcomes` is its outcome."""
    reason = "" if arguments.get("reason") is None else parse_reason(arguments["reason"])
    target = " ".join(str(arguments[name]) for name in action.target if arguments[name] is not None)
    context = action.load_context(arguments)
    principal = _authorize(token, action, context)
    with acting_as(principal):
        if arguments.get("dry_run"):
            return body()
        recorder = _Recorder(action, principal, context.serve.folder, context.audit_log_url)
        recorder.announce(target, reason)
        try:
            code = body()
        except BaseException as error:
            targets = outcomes[-1][1] if outcomes else ()
            recorder.finish(f"failed: {type(error).__name__}", targets, has_failed=True)
            raise
        default = _OUTCOME_BY_EXIT_CODE.get(code, f"failed: exit code {code}")
        has_failed = code in (ExitCode.FAILED, ExitCode.INVALID)
        recorder.finish(*(outcomes[-1] if outcomes else (default, ())), has_failed=has_failed)
        return code


def _authorize(text: str | None, action: AuditedAction, context: AuditContext) -> Principal:
    """Return the owner of the token `text`, or the local user if there is none.

    A machine other than the daemon's knows only the tokens shared through the decision log.

    Raises:
        ConfigurationError: The token is invalid, lacks the role, or is required and missing.
    """
    text = (text or "").strip()
    if not text and not context.requires_token:
        return terminal_principal()
    tokens, problem = load_tokens(context.serve, context.token_log_url)
    if not text:
        has_admin = any(token.role is Role.ADMIN and not token.expired for token in tokens)
        if action.creates_first_admin and not has_admin and not problem:
            return terminal_principal()
        raise ConfigurationError(
            f"this command needs a token with the role {action.role}, because `require_cli_token` "
            "is set in the table [serve]: set SYNCPOINT_CLI_TOKEN, or give --token"
        )
    token = find_token(text, {token.id: token for token in tokens})
    if token is None:
        raise ConfigurationError(
            f"the token in --token or SYNCPOINT_CLI_TOKEN cannot be checked: {problem}"
            if problem
            else "the token in --token or SYNCPOINT_CLI_TOKEN is wrong, has expired or was "
            "revoked; other machines know a daemon's tokens only if it has a `shared_secret`"
        )
    principal = Principal(token.name, token.role, "token", command_source(), token.may_start)
    require_role(principal, action.role)
    return principal


def require_role(principal: Principal, role: Role) -> None:
    """Raise `ConfigurationError` unless the caller of a command has this role."""
    if not principal.role.includes(role):
        raise ConfigurationError(
            f"this needs the role {role}, and {principal.name} has {principal.role}: ask an "
            f"administrator for a token with that role: `syncpoint token create NAME --role {role}`"
        )


class _Recorder:
    """Writer of one command's lines: to the audit file if it is this user's, and to the ring."""

    def __init__(self, action: AuditedAction, principal: Principal, folder: str, url: str) -> None:
        self._action = action
        self._principal = principal
        self._url = url
        is_usable = action.recording is Recording.BY_COMMAND or _is_own_directory(folder)
        self._file: AuditLog | None = StateDirectory(Path(folder)).audit if is_usable else None
        self._cluster = ClusterAuditLog(self._file)
        self._announcement: AuditEntry | None = None
        self._unfiled: list[AuditEntry] = []
        self._timeout = LONG_TIMEOUT

    def announce(self, target: str, reason: str) -> None:
        """Record the action before it runs. Raise the log's error if it must not run."""
        recording = self._action.recording
        if recording is Recording.BY_COMMAND:
            return
        self._announcement = self._write(target, reason)
        if recording is Recording.REQUIRED and self._unfiled:
            run_with_log(self._url, self._publish)
        elif recording is not Recording.AFTERWARDS and self._try_publish(SHORT_TIMEOUT):
            self._timeout = SHORT_TIMEOUT

    def finish(self, outcome: str, targets: Sequence[str], *, has_failed: bool) -> None:
        """Record the outcome. Never raises the log's errors: the action has taken effect."""
        if self._announcement is not None:
            self._write(self._announcement.target, "", outcome, self._announcement.number, targets)
        if has_failed and self._action.recording in (Recording.AFTERWARDS, Recording.BY_COMMAND):
            return
        is_brief = has_failed or self._action.recording is Recording.BY_COMMAND
        problem = self._try_publish(SHORT_TIMEOUT if is_brief else self._timeout)
        if problem and self._unfiled and outcome == _OUTCOME_BY_EXIT_CODE[ExitCode.OK]:
            notify(f"this command is missing from the audit log: {problem}", logging.WARNING)

    def _write(
        self,
        target: str,
        reason: str,
        outcome: str = "",
        of: int | None = None,
        targets: Sequence[str] = (),
    ) -> AuditEntry:
        fields = self._principal, self._action.name, target, reason, outcome, of, targets
        if self._file is not None and not self._unfiled:
            with suppress(AuditUnavailable):  # the ring alone is enough
                return self._file.write(*fields)
            if of is None:  # the file has no line of this command, and may be unreadable too
                self._cluster = ClusterAuditLog(None)
        # The random predecessor makes the hash unique, by which the ring recognizes the line.
        entry = build_entry(*fields, number=(of or 0) + 1, previous=secrets.token_hex(32))
        self._unfiled.append(entry)
        return entry

    def _try_publish(self, timeout: float) -> str:
        """Publish the lines, and return why that failed, or an empty string."""
        return try_with_log(self._url, self._publish, timeout)

    async def _publish(self, log: Log) -> None:
        await self._cluster.publish(log)
        first = self._announcement
        announcements = {} if first is None else {first.number: first}
        await self._cluster.ring.append(log, self._unfiled, announcements)


def _is_own_directory(folder: str) -> bool:
    """Return whether this user owns the directory; a file of root would lock the daemon out."""
    try:
        return bool(folder) and hasattr(os, "geteuid") and os.stat(folder).st_uid == os.geteuid()
    except OSError:
        return False
