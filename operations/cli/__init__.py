"""The `syncpoint` command: the Typer application, its global options and error handling.

Exit codes: 0 success, 1 failure, 2 invalid option or file, 130 Ctrl-C, 143 SIGTERM. Each command
lists its other codes in its help. An error is one line on stderr that includes the fix.

`catalog` names the module of each command. A command returns its exit code or raises an error,
which `main` prints. It imports optional packages only when it runs, so that its help needs none.
"""

from __future__ import annotations

import signal
import sys
from contextlib import suppress
from difflib import get_close_matches
from io import TextIOWrapper
from types import FrameType
from typing import Annotated, Any, NoReturn

import typer

from syncpoint._console import ExitCode, notify, set_message_format
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.passwords import MASK, is_secret_address, mask_arguments
from syncpoint.coordinator.runtime.commands import (
    PROGRAM,
    complete_commands,
    format_command,
    get_program,
    set_invocation,
)
from syncpoint.coordinator.runtime.log_setup import configure_logging
from syncpoint.coordinator.sanitize import get_error_message
from syncpoint.coordinator.version import RELEASE

from ..signals import set_handler
from .catalog import LazyGroup

_CALLED_BY_MAIN = object()

app = typer.Typer(
    name=PROGRAM,
    cls=LazyGroup,
    help=(
        "Distributed transactions for Python: all or nothing, even after a crash.\n\nNew here? "
        "`syncpoint demo` shows what it does, and `syncpoint dev` starts servers for your code."
    ),
    epilog=(
        "Errors are one line on stderr. An invalid option or file exits 2, Ctrl-C 130.\n\n"
        "Commands can run alongside services unless their help says otherwise. Only services, "
        "`serve` and `worker` create a missing log file, because an empty log would look healthy."
    ),
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    context_settings={"help_option_names": ["-h", "--help"]},
)


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return its exit code; the console script's entry point."""
    set_handler(signal.SIGTERM, _handle_sigterm)
    if isinstance(sys.stdout, TextIOWrapper):  # its encoding may lack characters that we print
        with suppress(OSError):  # the caller may have replaced the file with a pipe
            sys.stdout.reconfigure(errors="backslashreplace")
    set_message_format("text")  # until a command has read its options
    given = sys.argv[1:] if arguments is None else arguments
    try:
        code = app(arguments, prog_name=get_program(), standalone_mode=False, obj=_CALLED_BY_MAIN)
        print(end="", flush=True)  # `sys.stdout` is None if our caller closed it
        if code == ExitCode.INTERRUPTED:  # Typer turns KeyboardInterrupt into this code
            raise KeyboardInterrupt
    except typer.TyperException as error:
        return _report_failure(mask_arguments(_format_usage_error(error), given), error.exit_code)
    except KeyboardInterrupt, typer.Abort:
        return _report_failure(
            "interrupted; nothing is left running, and it can be run again", ExitCode.INTERRUPTED
        )
    except ConfigurationError as error:
        return _report_failure(_format_error(error, given), ExitCode.INVALID)
    except LogUnavailable as error:
        fix = f"run `{format_command('check')}` to diagnose the log"
        return _report_failure(f"{_format_error(error, given)}; {fix}", ExitCode.FAILED)
    except TransactionError as error:
        return _report_failure(_format_error(error, given), ExitCode.FAILED)
    except UnicodeEncodeError as error:  # undecodable argument bytes arrive as surrogates
        text = MASK if is_secret_address(error.object) else error.object
        message = f"{text} is not UTF-8: correct it in the command or in the configuration"
        return _report_failure(message, ExitCode.INVALID)
    except BrokenPipeError:
        return _discard_stdout()
    except OSError as error:
        _discard_stdout()  # if stdout failed, Python would report it again at exit
        return _report_failure(str(error), ExitCode.FAILED)
    finally:
        set_invocation()
    return int(code) if isinstance(code, int) else 0


@app.callback(invoke_without_command=True)
def _apply_global_options(
    context: typer.Context,
    show_version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", is_eager=True)
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="The same as --log-level debug on a command.")
    ] = False,
) -> None:
    if context.obj is not _CALLED_BY_MAIN:  # `main` still needs the options to print an error
        context.call_on_close(set_invocation)
    if show_version:
        print(f"{PROGRAM} {RELEASE}")
        raise typer.Exit
    configure_logging("debug" if verbose else "warning", is_default=not verbose)
    if context.invoked_subcommand is None:
        print(context.get_help())


def _report_failure(message: str, code: int) -> int:
    notify(message)
    return int(code)


def _format_error(error: TransactionError, arguments: list[str]) -> str:
    """Return the message for display. It may quote an argument, or the application's exception."""
    cause = error.__cause__
    foreign = "" if isinstance(cause, TransactionError | None) else get_error_message(cause)
    return complete_commands(str(error), quoted=[*arguments, foreign])


def _format_usage_error(error: typer.TyperException) -> str:
    if getattr(error, "option_name", "") == "--no-sagas":
        return "--no-sagas has been removed, because only workers run sagas: omit it"
    if suggestions := getattr(error, "possibilities", None):
        # Typer counts the dashes as a resemblance, and so suggests unrelated options.
        typed = str(getattr(error, "option_name", ""))
        vars(error)["possibilities"] = [
            name for name in suggestions if get_close_matches(typed.lstrip("-"), [name.lstrip("-")])
        ]
    context: Any = getattr(error, "ctx", None)
    path = context.command_path if context is not None else get_program()
    return f"{one_line(error.format_message()).rstrip('.')}; see `{path} --help`"


def _handle_sigterm(number: int, frame: FrameType | None) -> NoReturn:
    """Exit through every `finally` block, as on Ctrl-C, so that no server is left running."""
    sys.exit(ExitCode.TERMINATED)


def _discard_stdout() -> int:
    """Drop a stdout that can no longer be written, so that Python does not flush it at exit."""
    sys.stdout = None
    return ExitCode.FAILED
