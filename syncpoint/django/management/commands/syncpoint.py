"""`manage.py syncpoint`: the `syncpoint` command on the project's coordinator."""

from __future__ import annotations

import logging
import shlex
import signal
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from syncpoint._operations.cli import main
from syncpoint.coordinator.runtime.commands import DJANGO_PROGRAM, set_program

from ...project import require_project
from ...runners import closed_on_test_log, is_test_run
from ...tables import APP_LABEL


class Command(BaseCommand):  # type: ignore[misc]
    """Passes its arguments to the `syncpoint` command, except for Django's own options."""

    help = "Run a command of Syncpoint, such as worker or check."
    requires_system_checks = (APP_LABEL,)
    stealth_options = ("verbosity",)

    def create_parser(self, prog_name: str, subcommand: str, **_: object) -> ArgumentParser:
        """Return a parser that leaves `--help`, `--version` and `-v` to Syncpoint."""
        parser = _ForwardingParser(f"{prog_name} {subcommand}", add_help=False, allow_abbrev=False)
        for option in ("--settings", "--pythonpath"):
            parser.add_argument(option)
        for flag in ("--traceback", "--no-color", "--force-color", "--skip-checks"):
            parser.add_argument(flag, action="store_true")
        return parser

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Answer `manage.py help syncpoint`."""
        main(["--help"])

    def handle(self, *arguments: str, **options: Any) -> None:
        """Run the command. In `call_command`, a failure is a `CommandError` with its exit code."""
        coordinator = require_project().coordinator
        if self._called_from_command_line:
            if coordinator.loop is not None:  # an app's `ready()` has used it
                coordinator.blocking.close()
            own = [f"--{key}={options[key]}" for key in ("settings", "pythonpath") if options[key]]
            set_program(" ".join([DJANGO_PROGRAM, *map(shlex.quote, own)]))
            sys.exit(main(list(arguments)))
        if coordinator.loop is not None and not is_test_run():
            raise CommandError(
                "this process has opened Syncpoint's coordinator, which a command needs for "
                f"itself. Fix: run `{DJANGO_PROGRAM}` as a separate process. If no other thread "
                "uses the coordinator, call coordinator.blocking.close() before and open() after"
            )
        with (
            closed_on_test_log(coordinator) if is_test_run() else nullcontext(),
            _restored_process_state(),
            redirect_stdout(options.get("stdout") or sys.stdout),
            redirect_stderr(options.get("stderr") or sys.stderr),
        ):
            code = main(list(arguments))
        if code:
            raise CommandError(f"the syncpoint command exited with code {code}", returncode=code)


class _ForwardingParser(ArgumentParser):
    """Returns the arguments that it does not know as `args`, in their order."""

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        known, others = self.parse_known_args(args, namespace)
        return Namespace(**vars(known), args=others)


@contextmanager
def _restored_process_state() -> Iterator[None]:
    """Undo the command's setup of signals and logging, since the caller continues."""
    on_sigterm = signal.getsignal(signal.SIGTERM)
    handlers = list(logging.root.handlers)
    logger = logging.getLogger("syncpoint")
    level = logger.level
    try:
        yield
    finally:
        if on_sigterm not in (None, signal.getsignal(signal.SIGTERM)):
            signal.signal(signal.SIGTERM, on_sigterm)
        logging.root.handlers = handlers
        logger.setLevel(level)
