"""Decide whether a saga belongs to this service, from the identity in its start record.

Services share a log, and their functions may have the same names. An explicit service name is
decisive. Without one there is only evidence: the saga function's module, its directory and the
coordinator's participants. The rules must accept a program that is started in a different way or
from the directory of its next release. If they do not match, the saga waits for its own service.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from pathlib import PurePath

import msgspec

MAX_NAME_CHARACTERS = 64


class ServiceIdentity(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The service that started a saga, as stored in the start record.

    `program` is the module of the saga function, or the command line of a program without a file.
    """

    name: str = ""
    program: str = ""
    file: str = ""
    participants: tuple[str, ...] = ()
    host: str = ""

    @property
    def display_name(self) -> str:
        """The service's name in messages."""
        if self.name or not self.file:
            return self.name or self.program
        return f"{self.program} ({self.file})"

    @property
    def short_name(self) -> str:
        """The name to list in `Sagas(formerly=[...])`."""
        return self.name or self.file or self.program


class LocalProgram(msgspec.Struct, frozen=True):
    """This process, as a candidate for continuing a saga.

    Attributes:
        functions: The names of the saga function that it would run.
        read_file: Returns a file's current content, or None if it does not exist on this machine.
    """

    service: ServiceIdentity
    functions: Collection[str]
    read_file: Callable[[str], bytes | None]
    formerly: Collection[str] = ()


def explain_foreign(recorded: ServiceIdentity | None, program: LocalProgram) -> str:
    """Return why a saga belongs to another service, or an empty string if it belongs to this one.

    `recorded` is None for a saga from before services were recorded; any process with its function
    may run it.
    """
    local = program.service
    if recorded is None or recorded == local:
        return ""
    if {recorded.name, recorded.program, recorded.file} & set(program.formerly) - {""}:
        return ""
    if recorded.name and local.name:
        return "" if recorded.name == local.name else "it has another name"
    if not (recorded.file and local.file):
        return "" if recorded.program == local.program else "it is another program"
    recorded_participants, participants = set(recorded.participants), set(local.participants)
    if recorded_participants - participants and participants - recorded_participants:
        return f"it has other participants: {', '.join(sorted(recorded_participants))}"
    if _is_same_module(recorded, local):
        return _explain_other_directory(recorded, local, program.read_file)
    return _explain_other_module(recorded, program)


def _module_file(service: ServiceIdentity) -> str:
    return "/" + service.program.replace(".", "/")


def _without_suffix(file: str) -> str:
    path = PurePath(file)
    return str((path.parent if path.name == "__init__.py" else path).with_suffix(""))


def _is_same_module(one: ServiceIdentity, other: ServiceIdentity) -> bool:
    """Return whether both name one module; `shop.main` is also the script `shop/main.py`."""
    short, long = sorted((one, other), key=lambda service: len(service.program))
    return one.program == other.program or (
        f".{long.program}".endswith(f".{short.program}")
        and all(
            _without_suffix(service.file).endswith(_module_file(long)) for service in (one, other)
        )
    )


def _explain_other_directory(
    recorded: ServiceIdentity, local: ServiceIdentity, read_file: Callable[[str], bytes | None]
) -> str:
    """Distinguish two services that each have a `main.py` from two releases of one service."""
    if _directories(recorded) == _directories(local) or _is_installed(local.file):
        return ""
    recorded_source = read_file(recorded.file)
    if recorded_source is None:
        # The file was replaced, unless it is on another machine and has a generic name.
        is_elsewhere = recorded.host != local.host and _has_generic_name(recorded)
        return "it is in another directory, on another machine" if is_elsewhere else ""
    return (
        ""
        if recorded_source == read_file(local.file)
        else "its file still exists and differs from this one"
    )


def _explain_other_module(recorded: ServiceIdentity, program: LocalProgram) -> str:
    """Accept a moved function: its previous module is in this program and no longer defines it."""
    local = program.service
    is_one_package = "." in recorded.program and _top_package(recorded) == _top_package(local)
    has_same_root = recorded.host == local.host and _import_root(recorded) == _import_root(local)
    if (is_one_package and not _has_generic_name(local)) or has_same_root:
        previous_path = f"{_import_root(local)}{_module_file(recorded)}"
        sources = [
            program.read_file(f"{previous_path}.py"),
            program.read_file(f"{previous_path}/__init__.py"),
        ]
        if not any(_defines(source, program.functions) for source in sources if source is not None):
            return ""
    return "its function is in another module"


def _defines(source: bytes, functions: Collection[str]) -> bool:
    names = b"|".join(re.escape(name.rpartition(".")[2].encode()) for name in functions)
    return re.search(rb"\bdef\s+(%b)\b|['\"](%b)['\"]" % (names, names), source) is not None


def _import_root(service: ServiceIdentity) -> str:
    """Return the directory from which the service's modules are imported."""
    return _without_suffix(service.file).removesuffix(_module_file(service))


def _top_package(service: ServiceIdentity) -> str:
    return service.program.partition(".")[0]


def _has_generic_name(service: ServiceIdentity) -> bool:
    return _GENERIC_MODULE_NAME.fullmatch(_top_package(service)) is not None


def _is_installed(file: str) -> bool:
    """Return whether the file is in an installed package, whose name is unique."""
    return not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)


_GENERIC_MODULE_NAME = re.compile(
    "api|app|application|asgi|backend|celery|celery_app|cli|core|handler|index|jobs?|main|manage|"
    "models|program|project|run|sagas?|server|services?|src|start|tasks?|views|web|workers?|wsgi"
)
"""Module names that are common to many services."""

_RELEASE_WORD = re.compile(
    "blue|builds?|canary|current|deploys?|green|latest|new|next|old|prev|previous|rel|releases?|"
    "stable|versions?"
)


def _directories(service: ServiceIdentity) -> list[str]:
    """Return the directories of the service's file, without versions, dates and hashes."""
    directories = (_without_release(part) for part in PurePath(service.file).parent.parts)
    return [directory for directory in directories if directory]


def _without_release(directory: str) -> str:
    parts = re.split(r"[-_.+]", directory.lower())
    words = [word for word in parts if not _RELEASE_WORD.fullmatch(word)]
    numbers = [word for word in words if word.isdigit()]
    if len(numbers) > 1 or len(numbers) == len(words):  # a single number may distinguish services
        words = [word for word in words if not word.isdigit()]
    return "-".join(word for word in words if not _RELEASE_ID.fullmatch(word))


_RELEASE_ID = re.compile(
    r"(?:v|r|rel|release|version|build|deploy)\d+|\d{6,}t?\d*z?|(?=.*\d)[0-9a-f]{7,}"
)
