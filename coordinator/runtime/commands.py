"""Format the commands that messages suggest, with the `--app` or `--config` of this invocation.

Code that displays a command calls `format_command`. Exceptions, findings and log messages name a
command as plain text in backticks instead, because applications may compare or store their text.
The code that displays those calls `complete_commands`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence

from ..sanitize import shell_quote

_WITHOUT_OPTIONS = (("dev",), ("demo",), ("bench",), ("log", "copy"))
_WITH_BOTH_OPTIONS = ("serve", "check", "token", "audit")
"""The commands that read the daemon's settings. Others refuse `--config` together with `--app`."""
_GROUPS = re.compile("backup|log|outbox|consumers|barrier|locks|sagas|schedules|token|audit")

_WORD = r"""(?:\$'(?:\\.|[^'\\])*+'|'[^']*+'|"'"|[^\s`'])++"""
_COMMAND = re.compile(rf"`syncpoint((?: (?!-- |\| ){_WORD})++)(?=`| -- | \| )")
"""A command in backticks, up to the last place where it accepts an option."""

PROGRAM = "syncpoint"
DJANGO_PROGRAM = "python manage.py syncpoint"
DJANGO_APPLICATION = "syncpoint.django:coordinator"
"""The `--app` that `DJANGO_PROGRAM` implies."""
UNKNOWN_APPLICATION = "MODULE:COORDINATOR"
"""Stands for the `--app` of a worker, if this process has only a configuration file."""

_program = PROGRAM
_application: str | None = None
_config: str | None = None


def set_program(program: str) -> None:
    """Set the words that start a command in this process: `DJANGO_PROGRAM` and its options."""
    global _program
    _program = program


def get_program() -> str:
    """Return the words that start a command in this process."""
    return _program


def get_default_application() -> str | None:
    """Return the `--app` of a command that has none."""
    return None if _program == PROGRAM else DJANGO_APPLICATION


def set_invocation(application: str | None = None, config: str | None = None) -> None:
    """Set the values of `--app` and `--config` that this process adds to suggested commands."""
    global _application, _config
    _application = None if application == get_default_application() else application
    _config = config


def format_command(*words: str) -> str:
    """Return `syncpoint WORDS`, shell-quoted, with the `--app` or `--config` of this invocation.

    Pass each word unquoted: `format_command("sagas", "show", saga)`. The result is for display.
    Do not store it, and do not compute it at import, when the options are not yet known.
    """
    end = words.index("--") if "--" in words else len(words)
    before, after = _join(words[:end]), _join(words[end:])
    return f"{_program}{before}{_format_options(words[:end])}{after}"


def suggest_worker() -> str:
    """Return the command that starts a worker, in backticks, or both forms if either may apply."""
    command = f"`{format_command('worker')}`"
    if _program != PROGRAM or _application not in (None, DJANGO_APPLICATION):
        return command
    django = f"`{DJANGO_PROGRAM} worker`"
    return django if _application else f"{command}, or {django} with the Django app"


def complete_commands(
    text: str, *, quoted: Collection[str] = (), escape: Callable[[str], str] = str
) -> str:
    """Add this invocation's options to each command in backticks that lacks them.

    Args:
        text: A message that Syncpoint wrote, not a user's text.
        quoted: The users' texts that the message may quote. Their commands stay as they are.
        escape: Applied to the options, if `text` is a template.
    """
    if _application is None and _config is None and _program == PROGRAM:
        return text

    def complete(match: re.Match[str]) -> str:
        if any(match[0] in each for each in quoted):
            return match[0]
        options = _format_options(re.findall(_WORD, match[1]))
        return f"`{escape(_program)}{match[1]}{escape(options)}"

    return _COMMAND.sub(complete, text)


def remove_options(text: str) -> str:
    """Return a displayed message without this invocation's options, so that it can be stored."""

    def remove(match: re.Match[str]) -> str:
        name = [word for word in match[1].split()[:2] if not word.startswith("--")]
        return match[0].removesuffix(_format_options(name))

    return _COMMAND.sub(remove, text.replace(f"`{_program} ", f"`{PROGRAM} "))


def _format_options(words: Sequence[str]) -> str:
    """Return the options that the command `words` accepts and lacks, each after a space."""
    is_group = _GROUPS.fullmatch(" ".join(words))
    if is_group or _is_one_of(words, _WITHOUT_OPTIONS) or {"--app", "--config"} & set(words):
        return ""
    options = [] if _application is None else ["--app", _application]
    if _is_one_of(words, [("worker",)]):  # it needs code, which a configuration file lacks
        return _join(options or ([] if _program != PROGRAM else ["--app", UNKNOWN_APPLICATION]))
    if _config is not None and (not options or words[0] in _WITH_BOTH_OPTIONS):
        options += ["--config", _config]
    return _join(options)


def _is_one_of(words: Sequence[str], commands: Sequence[tuple[str, ...]]) -> bool:
    return any(tuple(words[: len(command)]) == command for command in commands)


def _join(words: Sequence[str]) -> str:
    return "".join(f" {shell_quote(word)}" for word in words)
