"""What several commands share: options, the setup of logging, and stopping on a signal."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any

import typer

from syncpoint._console import set_message_format
from syncpoint.coordinator.runtime.commands import get_default_application
from syncpoint.coordinator.runtime.log_setup import (
    LogFormat,
    LogLevel,
    configure_logging,
    is_debug_enabled,
)
from syncpoint.coordinator.runtime.posix import require_posix

from ..signals import handle_stop_signals
from .loader import ConfigOptions

ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        help="The configuration file; by default the one that SYNCPOINT_CONFIG names.",
        show_default="./syncpoint.toml",
    ),
]

Application = Annotated[
    str | None,
    typer.Option(
        "--app",
        metavar="MODULE:ATTRIBUTE",
        help="Use the coordinator object in a service's code instead of a file.",
    ),
]

Json = Annotated[
    bool, typer.Option("--json", help="Machine-readable output on stdout, and nothing else there.")
]

Reason = Annotated[
    str,
    typer.Option(
        "--reason", metavar="TEXT", help="The reason; recorded with your name and the time."
    ),
]

Listen = Annotated[
    str | None,
    typer.Option(
        "--listen",
        metavar="[HOST:]PORT",
        help="Serve /metrics, /healthz and /readyz there, without authentication. HOST is "
        "127.0.0.1 by default. Needs the `serve` extra.",
    ),
]

RoundInterval = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        help="The average time between a relay's rounds that are not full. By default it follows "
        "their CPU time, up to 0.15. It is 1 where each round takes a new transactional id, as on "
        "Kafka 3.",
    ),
]

LogFormatOption = Annotated[
    LogFormat | None,
    typer.Option(
        "--log-format",
        help="The log format: plain text, or one JSON object per line.",
        show_default="text",
    ),
]


_LISTED_AFTER_JSON = ("token", "keep_log", "may_start", "allow_moved")
"""The help lists `--json` before the first of these parameters, or else after a command's own."""


@dataclass(frozen=True)
class CommonOptions(ConfigOptions):
    """The values of `--config`, `--app` and `--json`."""

    json: bool = False


def command[Command: Callable[..., int]](
    group: typer.Typer, name: str | None = None, *, default_level: LogLevel = "warning"
) -> Callable[[Command], Command]:
    """Add a function to `group` as a command, with the options that commands share.

    Its parameter `options`, a `ConfigOptions` or `CommonOptions`, becomes one option per field.
    `--log-level` and `--log-format` are added, and logging is set up before the function runs.
    Without `--log-level`, the level is `default_level`, or debug if `-v` was given.
    """

    def register(function: Command) -> Command:
        own = inspect.signature(function, eval_str=True).parameters

        @functools.wraps(function)
        def run(*, log_level: LogLevel | None, log_format: LogFormat | None, **values: Any) -> int:
            is_default = log_level is None
            if is_default and not is_debug_enabled():
                log_level = default_level
            configure_logging(log_level, log_format or "text", is_default=is_default)
            set_message_format(log_format or "text")
            if "options" in own:
                options_type = own["options"].annotation
                shared = {field.name: values.pop(field.name) for field in fields(options_type)}
                if shared["application"] is None:
                    shared["application"] = get_default_application()
                values["options"] = options_type(**shared)
                values["options"].add_to_printed_commands()
            return function(**values)

        vars(run)["__signature__"] = _build_signature(own, default_level)
        group.command(name)(run)
        return function

    return register


def _build_signature(
    own: Mapping[str, inspect.Parameter], default_level: LogLevel
) -> inspect.Signature:
    """Return the signature from which Typer derives a command's options and their order."""
    parameters = []
    for parameter in own.values():
        if parameter.name == "options":
            parameters += [_option("config", ConfigFile), _option("application", Application)]
        else:
            parameters.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY))
    if "options" in own and own["options"].annotation is CommonOptions:
        later = [index for index, item in enumerate(parameters) if item.name in _LISTED_AFTER_JSON]
        parameters.insert(min(later, default=len(parameters)), _option("json", Json, False))
    log_level = typer.Option(
        "--log-level", help="The lowest level that is logged to stderr.", show_default=default_level
    )
    parameters.append(_option("log_level", Annotated[LogLevel | None, log_level]))
    parameters.append(_option("log_format", LogFormatOption))
    return inspect.Signature(parameters)


def _option(name: str, annotation: object, default: object = None) -> inspect.Parameter:
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation
    )


@contextmanager
def until_signal() -> Iterator[None]:
    """Cancel the current task on Ctrl-C or SIGTERM, and exit the block without an error."""
    require_posix("a command that runs until it is stopped")
    task = asyncio.current_task()
    assert task is not None
    with handle_stop_signals(lambda _: task.cancel()), suppress(asyncio.CancelledError):
        yield
