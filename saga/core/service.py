"""Decide whether a saga belongs to this service, from the identity in its start record.

Services share a log, and their functions may have the same names. An explicit service name is
decisive. Without one there is only evidence: the saga function's module, its directory and the
coordinator's participants. The rules must accept a program that is started in a different way or
from the directory of its next release. If they do not match, the saga waits for its own service.

Ids are tried without the service's name first, so that unnamed processes find each other's sagas.
The name is added only if another service has the id.
"""

from __future__ import annotations

import os
import platform
import re
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from hashlib import blake2b
from inspect import unwrap
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, get_args
from weakref import WeakKeyDictionary

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.values.hints import UNRESOLVED_ERRORS

if TYPE_CHECKING:
    from ..serialization.signature import RecordedFunction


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
    recorded_participants = set(recorded.participants)
    participants = set(local.participants)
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


SOURCE_CACHE_TTL = 10.0
"""Seconds to cache a source file, which is compared every second for each waiting saga."""

MAX_ARGUMENT_CHARACTERS = 80


class ServiceResolver:
    """Decides whether the sagas in a log belong to this program.

    `participants` returns the names of its coordinator's participants.
    """

    def __init__(
        self, name: str | None, formerly: Collection[str], participants: Callable[[], list[str]]
    ) -> None:
        """Raise `ConfigurationError` for an invalid name."""
        self.name = "" if name is None else validate_name("service", name)
        if isinstance(formerly, str):
            raise ConfigurationError(f"formerly is {formerly!r}: give a list of names")
        self._formerly = tuple(validate_name("formerly", previous) for previous in formerly)
        self._participants = participants
        # Weak, because a nested function is redefined whenever its enclosing function runs.
        self._identities: WeakKeyDictionary[RecordedFunction, ServiceIdentity] = WeakKeyDictionary()
        self._source_cache: dict[str, tuple[float, bytes | None]] = {}

    @property
    def names(self) -> tuple[str, ...]:
        """The current and former names of this service, or none if it is unnamed."""
        return (self.name, *self._formerly) if self.name else ()

    def has_name(self, name: str) -> bool:
        """Return True if `name` is this service's current name or a former one."""
        return name == self.name or name in self._formerly

    def identity_for(self, saga: RecordedFunction) -> ServiceIdentity:
        """Return the identity to record for a saga that starts in this process."""
        identity = self._identities.get(saga)
        if identity is None:
            program, file = _locate_function(saga.function)
            participants = tuple(sorted(self._participants()))
            identity = ServiceIdentity(self.name, program, file, participants, platform.node())
            self._identities[saga] = identity
        return identity

    def explain_foreign(self, recorded: ServiceIdentity | None, saga: RecordedFunction) -> str:
        """Return why a saga belongs to another service, or an empty string if it is this one's."""
        function_name = getattr(saga.function, "__name__", saga.name)
        program = LocalProgram(
            self.identity_for(saga), (saga.name, function_name), self._read_source, self._formerly
        )
        return explain_foreign(recorded, program)

    def digest_code(self, definitions: Collection[RecordedFunction]) -> str:
        """Return a digest that is equal in processes that can continue each other's sagas.

        It covers the service, and the source files of the functions and their annotated types.
        """
        places = {_locate_function(each.function) for each in definitions}
        types: list[object] = []
        for definition in definitions:
            with suppress(*UNRESOLVED_ERRORS):  # reported when the function is called
                types += definition.hints.values()
        for hint in types:
            types += get_args(hint)
            if isinstance(hint, type):
                places.add(_locate_function(hint))
        names = sorted(each.name for each in definitions), sorted(self._participants())
        digest = blake2b(ascii((self.name, self._formerly, names)).encode(), digest_size=8)
        for place in sorted(places):
            digest.update(ascii(place).encode() + (self._read_source(place[1]) or b""))
        return digest.hexdigest()

    def _read_source(self, file: str) -> bytes | None:
        read_at, source = self._source_cache.get(file, (-SOURCE_CACHE_TTL, None))
        now = time.monotonic()
        if now - read_at >= SOURCE_CACHE_TTL:
            try:
                source = Path(file).read_bytes()
            except OSError:
                source = None
            self._source_cache[file] = now, source
        return source


def validate_name(parameter: str, name: object) -> str:
    """Return a service's name, or raise `ConfigurationError`."""
    if not isinstance(name, str) or not name.strip() or not name.isprintable():
        raise ConfigurationError(f"{parameter} is {name!r:.80}: give the service a name")
    if parameter == "service" and len(name) > MAX_NAME_CHARACTERS:
        raise ConfigurationError(
            f"service {name!r:.80} has {len(name)} characters: use up to {MAX_NAME_CHARACTERS}"
        )
    return name


def _locate_function(function: Any) -> tuple[str, str]:
    """Return the import name and the file of the module that defines a function."""
    name = getattr(unwrap(function), "__module__", None) or "__main__"
    module = sys.modules.get(name)
    file = getattr(module, "__file__", None)
    if name not in ("__main__", "__mp_main__"):
        return name, "" if file is None else os.path.abspath(file)
    if file is None:
        return _command_line(), ""
    spec = getattr(module, "__spec__", None)
    path = Path(os.path.abspath(file))
    if spec is not None and spec.name not in ("__main__", "__mp_main__"):
        return spec.name, str(path)
    # `python folder` and `python program.pyz` run the `__main__.py` in it.
    return path.parent.name if path.stem == "__main__" else path.stem, str(path)


def _command_line() -> str:
    """Return a name for a program without a file: `python -c` or an interactive session."""
    if "-c" not in sys.orig_argv:
        return f"python in {Path.cwd()}"
    command = sys.orig_argv[sys.orig_argv.index("-c") + 1 :]
    digest = blake2b("\0".join(command).encode(errors="replace"), digest_size=4).hexdigest()
    arguments = " ".join(command[1:])
    return " ".join(f"python -c … {arguments:.{MAX_ARGUMENT_CHARACTERS}} ({digest})".split())
