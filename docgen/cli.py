"""The command line reference, from the help texts of the commands."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import EnumMeta
from typing import Any, Literal, get_args, get_origin

import typer

from docgen.markdown import code_list, table
from syncpoint._operations.cli import app
from syncpoint.coordinator.runtime.commands import PROGRAM

COMMON_OPTIONS = ("--config", "--app", "--log-level", "--log-format")
"""Options that nearly every command accepts, which are described in one place."""


def render() -> str:
    root = typer.main.get_command(app)
    commands = dict(walk(root, PROGRAM))
    summaries = [
        (f"[`{path}`](#{path.replace(' ', '-')})", command.help.partition("\n\n")[0])
        for path, command in commands.items()
        if not hasattr(command, "commands")
    ]
    common = [option for option in commands[f"{PROGRAM} list"].params if _is_common(option)]
    sections = [
        table(("Command", "Purpose"), summaries),
        "## Common options and exit codes",
        root.epilog,
        _parameter_table([*root.params, *common]),
        *(part for path, command in commands.items() for part in _section(path, command)),
    ]
    return "\n\n".join(sections)


def walk(group: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the full name and the object of every command and group below `group`."""
    for name, command in sorted(getattr(group, "commands", {}).items()):
        yield f"{prefix} {name}", command
        yield from walk(command, f"{prefix} {name}")


def _section(path: str, command: Any) -> Iterator[str]:
    yield f"{'#' * len(path.split())} {path}"
    if not hasattr(command, "commands"):
        arguments = [_usage(item) for item in command.params if item.param_type_name == "argument"]
        yield f"```text\n{' '.join([path, '[OPTIONS]', *arguments])}\n```"
    yield inspect.cleandoc(command.help)
    if specific := [parameter for parameter in command.params if not _is_common(parameter)]:
        yield _parameter_table(specific)
    if common := [parameter.opts[0] for parameter in command.params if _is_common(parameter)]:
        yield f"[Common options](#common-options-and-exit-codes): {code_list(common)}."
    if command.epilog:
        yield inspect.cleandoc(command.epilog)


def _is_common(parameter: Any) -> bool:
    return parameter.opts[0] in COMMON_OPTIONS


def _parameter_table(parameters: list[Any]) -> str:
    rows = [(f"`{_usage(item)}`", _description(item)) for item in parameters if not item.hidden]
    return table(("Parameter", "Description"), rows)


def _usage(parameter: Any) -> str:
    value = parameter.metavar or parameter.name.upper()
    if parameter.param_type_name == "argument":
        return value if parameter.required or value.startswith("[") else f"[{value}]"
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {value}"


def _description(parameter: Any) -> str:
    notes = [parameter.help or ""]
    if choices := _choices(parameter.type_descriptor.annotation):
        notes.append(f"One of {code_list(choices)}.")
    if parameter.envvar:
        notes.append(f"Variable: `{parameter.envvar}`.")
    default = parameter.default if parameter.show_default is True else parameter.show_default
    if parameter.required:
        notes.append("Required.")
    elif default:
        notes.append(f"Default: `{default}`.")
    return " ".join(notes)


def _choices(annotation: Any) -> list[str]:
    if isinstance(annotation, EnumMeta):
        return [member.value for member in annotation]
    return list(get_args(annotation)) if get_origin(annotation) is Literal else []
