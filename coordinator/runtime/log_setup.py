"""Helpers that emit log records, and the logging setup of Syncpoint's own programs.

Syncpoint logs through the standard `logging` module. INFO and above report unusual events. DEBUG
reports every step of a transaction, if `syncpoint.driver` was at that level when the transaction
began. To see one part, use `logging.getLogger("syncpoint.recovery").setLevel("DEBUG")`.

## Fields

Fields are attributes of the `LogRecord`. `what` is the event name, `transaction` the transaction
id, `saga` the saga id, and `run` the run id of a saga or long running action. `error` is usually an
exception class, and `place` a source location or a server. Records of `syncpoint.driver` and the
event `recovered` also have `function`, `service`, `key`, `labels`, `trace_id`, `saga` and `step`,
where known. A recovered transaction is logged by two processes under the same id.

Ids and reasons are untrusted text, so control characters in a formatted message are escaped for
every formatter. The fields of a record, and the message in Syncpoint's JSON format, are unescaped.

## Sensitive data

Log records contain no statements, parameters, rows or results. For an exception from user code, a
user's statement or a vote, they have its class, SQLSTATE and source location, but not its text,
which may quote a row. The same applies to the reason given with a vote. Errors of the protocol's
own statements contain no user data and are logged in full. The exception to this rule is the event
`undeclared`: its traceback includes messages, in which secrets are masked.

Idempotency keys and labels are logged, so keep secrets out of them. A transaction id is enough to
request that transaction's abort. Tokens and passwords, even in a malformed URL, are masked in
records and errors. Error trackers and traceback renderers that record local variables, or the
`pgconn` attribute of a psycopg error, can still expose passwords and data.

## JSON logs from commands

Commands log to stderr, at the level `warning` by default, or `info` for `syncpoint serve`. With
`--log-format json`, each line is an object with `time` in UTC, `level`, `logger`, `message` and the
fields. `disable_existing_loggers` in the application's configuration does not silence a command. To
do that, give the logger `syncpoint` a level or handlers by name.
"""

from __future__ import annotations

import logging
import sys
import textwrap
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import groupby
from string import Formatter
from typing import Any, Literal

from ..errors import get_stored_name
from ..model import Branch, TransactionId, Xid
from ..passwords import limit_message, mask_passwords
from ..sanitize import dump_safe_json, escape_text, get_error_message
from .commands import complete_commands
from .frames import get_package, is_syncpoint_frame, is_user_frame

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]

TEXT_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_ORM_PACKAGES = ("django", "sqlalchemy")
_EXPLANATIONS = ("reason", "why", "error", "problem", "fix")


class _EscapedMessage(str):
    """A format string whose result is escaped to a single printable line."""

    def __str__(self) -> str:  # `logging` calls this before it applies the arguments
        return self

    def __mod__(self, arguments: Any) -> str:
        return escape_text(self.format_raw(arguments))

    def format_raw(self, arguments: Any) -> str:
        """Apply the arguments without escaping."""
        return super().__mod__(arguments)


class MaskedTraceback(Exception):
    """The `exc_info` of a record, in place of an exception whose text and frames hold secrets."""

    def __str__(self) -> str:
        return _indent(f"\n{self.args[0]}")


def _indent(text: str) -> str:
    return textwrap.indent("\n".join(map(escape_text, text.split("\n"))), "  ")


def _mask(value: object) -> object:
    """Return a text or an exception as it is, or as masked text if it has a secret."""
    text = get_error_message(value) if isinstance(value, str | BaseException) else ""
    return value if (masked := mask_passwords(text)) == text else masked


def get_raw_message(record: logging.LogRecord) -> str:
    """Return a record's message without escaping, for machine-readable output."""
    if isinstance(record.msg, _EscapedMessage):
        return record.msg.format_raw(record.args)
    return record.getMessage()


def log_event(
    logger: logging.Logger, level: int, what: str, message: str, *arguments: object, **fields: Any
) -> None:
    """Log a structured event, with secrets masked and control characters escaped.

    If a handler raises an exception, the message goes to stderr instead.

    Args:
        logger: The logger.
        level: A level of `logging`.
        what: The name of the event.
        message: The text, with `%s` placeholders.
        *arguments: The values of the placeholders.
        **fields: Attributes of the record, or `exc_info`.
    """
    if logger.isEnabledFor(level):
        error = fields.pop("exc_info", None)
        if isinstance(error, BaseException) and not isinstance(error, MaskedTraceback):
            parts = traceback.format_exception(error)
            masked = mask_passwords("".join(map(limit_message, parts)).rstrip())
            error = error if masked == "".join(parts).rstrip() else MaskedTraceback(masked)
        text = _EscapedMessage(message) if arguments else escape_text(mask_passwords(message))
        extra = {"what": what} | {name: _mask(value) for name, value in fields.items()}
        write = partial(logger.log, level, text, *map(_mask, arguments), exc_info=error)
        try:
            _write_fields(logger, write, extra)
        except Exception as failure:  # it must not interrupt a commit, a saga or recovery
            with suppress(Exception):
                line = text % tuple(map(_mask, arguments)) if arguments else text
                cause = f"a log handler raised {type(failure).__name__}"
                sys.stderr.write(f"{logging.getLevelName(level)} {logger.name}: {line} ({cause})\n")


def _write_fields(
    logger: logging.Logger, write: Callable[..., None], fields: dict[str, Any]
) -> None:
    try:
        write(extra=fields)
    except KeyError:  # `logging` rejects a field that the application's record factory has set
        taken = vars(logger.makeRecord(logger.name, logging.INFO, "", 0, "", (), None))
        if fields.keys().isdisjoint(taken):
            raise
        write(extra={name: value for name, value in fields.items() if name not in taken})


def emit(logger: logging.Logger, level: int, what: str, message: str, **fields: Any) -> None:
    """Log the event `what`, with a message that names its fields: `"{participant} is open"`.

    The message must be a constant. A field may have a printf conversion, as in `{seconds:.1f}` or
    `{key!r}`. Syncpoint logs through this function; `log_event` is the public form for adapters.
    """
    if logger.isEnabledFor(level):
        message = complete_commands(message, escape=_escape_braces)
        if "by" not in fields:  # else the reason is an operator's
            fields |= _complete_explanations(fields)
        # Error trackers group records by their template, so `logging` inserts the values.
        template, names = _to_printf_style(message)
        log_event(logger, level, what, template, *(fields[name] for name in names), **fields)


def _escape_braces(text: str) -> str:
    return text.replace("{", "{{").replace("}", "}}")


def _complete_explanations(fields: dict[str, Any]) -> dict[str, str]:
    """Return the fields that Syncpoint wrote, with commands that work for this invocation."""
    texts = {name: value for name, value in fields.items() if isinstance(value, str)}
    others = [value for name, value in texts.items() if name not in _EXPLANATIONS]
    return {
        name: complete_commands(value, quoted=others)
        for name, value in texts.items()
        if name in _EXPLANATIONS
    }


@cache
def _to_printf_style(message: str) -> tuple[str, list[str]]:
    """Return a message as a template for `logging`, and the names of its fields in order."""
    template = ""
    names = []
    for text, name, format_spec, conversion in Formatter().parse(message):
        template += text.replace("%", "%%")
        if name is not None:
            template += f"%{format_spec or conversion or 's'}"
            names.append(name)
    # Without arguments, `logging` does not unescape the template.
    return (template if names else template % ()), names


def log_transaction(
    logger: logging.Logger,
    level: int,
    transaction: TransactionId,
    what: str,
    message: str,
    **fields: Any,
) -> None:
    """Call `emit` with the field `transaction`, which also begins the message."""
    if logger.isEnabledFor(level):
        template = "transaction {transaction}: " + message
        emit(logger, level, what, template, transaction=transaction, **fields)


def log_branch(
    logger: logging.Logger,
    level: int,
    participant: str,
    xid: Xid,
    what: str,
    message: str,
    **fields: Any,
) -> None:
    """Call `log_transaction` with the fields `participant` and `branch`."""
    if logger.isEnabledFor(level):
        fields = {"participant": participant, "branch": xid.branch, **fields}
        log_transaction(logger, level, xid.transaction, what, message, **fields)


def retry_level(attempt: int) -> int:
    """Return the log level of a failed attempt: WARNING for the 1st, 10th and 100th, else DEBUG."""
    return logging.WARNING if attempt in (1, 10, 100) else logging.DEBUG


def branch_fields(branch: Branch) -> dict[str, str]:
    """Return the log fields that identify a branch."""
    return {"participant": branch.participant, "branch": branch.id}


def get_sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE of an exception of psycopg, asyncpg or psycopg2, if it has one."""
    try:
        state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    except Exception:  # the exception's own `__getattr__` failed
        return None
    return state if isinstance(state, str) else None


def find_sqlstate(error: BaseException) -> str:
    """Return the first SQLSTATE in the exception's chain of causes, or an empty string."""
    cause: BaseException | None = error
    seen: set[int] = set()  # `raise error from error` creates a cycle
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if state := get_sqlstate(cause):
            return state
        cause = cause.__cause__
    return ""


def describe_error_type(error: BaseException) -> str:
    """Return the exception's stored name and any SQLSTATE in its chain, but never its text."""
    name = get_stored_name(type(error))
    state = find_sqlstate(error)
    return f"{name} (SQLSTATE {state})" if state else name


def format_traceback_locations(error: BaseException) -> str:
    """Format the source locations of an exception's traceback, without any exception text.

    Of many consecutive frames in an ORM, only the first and the last are listed.
    """
    locations: list[str] = []
    entries = traceback.walk_tb(error.__traceback__)  # reads no source files
    for package, frames in groupby(entries, key=lambda entry: get_package(entry[0])):
        places = [
            f"{frame.f_code.co_filename}:{line} {frame.f_code.co_name}" for frame, line in frames
        ]
        if package in _ORM_PACKAGES and len(places) > 3:
            places[1:-1] = ["..."]
        locations += places
    return " > ".join(locations)


def format_user_locations(error: BaseException, module: str) -> str:
    """Format the application's locations in an exception's traceback, and the last location.

    The package of `module` belongs to the application even if it is installed like a library.
    """
    package = module.partition(".")[0]
    entries = list(traceback.walk_tb(error.__traceback__))
    own = [
        (frame, line)
        for frame, line in entries[:-1]
        if is_user_frame(frame) or (get_package(frame) == package and not is_syncpoint_frame(frame))
    ]
    places = (
        f"{frame.f_code.co_filename}:{line} {frame.f_code.co_name}"
        for frame, line in own + entries[-1:]
    )
    return " > ".join(place for place, _ in groupby(places))  # a recursion is listed once


_handler: logging.Handler | None = None
_own_level = logging.NOTSET
"""The level that `configure_logging` set last. Any other is the application's."""
_package_logger = logging.getLogger("syncpoint")


def configure_logging(
    level: LogLevel | None, form: LogFormat = "text", *, is_default: bool = False
) -> None:
    """Write Syncpoint's records from `level` up, and other libraries' warnings, to stderr.

    This is for Syncpoint's own programs. The last call wins, and None leaves the level unchanged.
    If the program has configured logging, its handlers stay and only Syncpoint's level is set.
    A level that `is_default` does not replace one that the application has set.
    """
    global _handler, _own_level
    _keep_loggers_enabled()
    root = logging.getLogger()
    if _handler is not None:
        root.removeHandler(_handler)
    if not root.handlers:
        _handler = logging.StreamHandler()
        _handler.setFormatter(
            _create_json_formatter() if form == "json" else _TextFormatter(TEXT_FORMAT)
        )
        root.addHandler(_handler)
    has_application_level = _package_logger.level not in (logging.NOTSET, _own_level)
    if level is not None and not (is_default and has_application_level):
        _package_logger.setLevel(level.upper())
        _own_level = _package_logger.level


@cache
def _keep_loggers_enabled() -> None:
    """Exempt Syncpoint's loggers from `disable_existing_loggers`, in earlier and later calls.

    A command imports Syncpoint before the application, so its loggers always count as existing.
    """
    from logging import config

    if _package_logger.disabled:  # a configuration that names it leaves it enabled
        for name in filter(_is_own_logger, list(logging.root.manager.loggerDict)):
            logging.getLogger(name).disabled = False
    # Both `dictConfig` and `fileConfig` call this function, and offer no public hook.
    handle = vars(config)["_handle_existing_loggers"]

    def handle_others(existing: list[str], children: list[str], disables: bool) -> None:
        others = [name for name in existing if name in children or not _is_own_logger(name)]
        handle(others, children, disables)

    vars(config)["_handle_existing_loggers"] = handle_others


def _is_own_logger(name: str) -> bool:
    return name.partition(".")[0] == "syncpoint"


def is_debug_enabled() -> bool:
    """Return whether the level of the `syncpoint` logger is DEBUG."""
    return _package_logger.level == logging.DEBUG


class _TextFormatter(logging.Formatter):
    """Formatter that writes every record as one escaped line, with an indented traceback below."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_text(super().formatMessage(record))

    def formatException(self, ei: Any) -> str:
        return _indent(super().formatException(ei))


def _create_json_formatter() -> logging.Formatter:
    """Return a JSON lines formatter for the time, level, logger, message and fields."""
    import structlog  # imported here because it is slow to import

    class RawJsonFormatter(structlog.stdlib.ProcessorFormatter):
        def format(self, record: logging.LogRecord) -> str:
            record = logging.makeLogRecord(vars(record))
            record.msg = get_raw_message(record)
            record.args = None
            vars(record).pop("message", None)  # another formatter leaves the escaped text there
            return super().format(record)

    return RawJsonFormatter(
        foreign_pre_chain=[
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            structlog.stdlib.add_log_level,
            structlog.stdlib.add_logger_name,
            # structlog keeps the message under `event`, which is also the name of a field.
            structlog.processors.EventRenamer("message"),
            structlog.stdlib.ExtraAdder(),
        ],
        processors=[
            structlog.stdlib.ProcessorFormatter.remove_processors_meta,
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(dump_safe_json),
        ],
    )
