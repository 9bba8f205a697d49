"""Determine the service identity of this process from its saga functions."""

from __future__ import annotations

import os
import platform
import sys
import time
from collections.abc import Callable, Collection
from hashlib import blake2b
from inspect import unwrap
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.saga.function import SagaFunction
from syncpoint.saga.service import (
    MAX_NAME_CHARACTERS,
    LocalProgram,
    ServiceIdentity,
    explain_foreign,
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
        self.name = "" if name is None else _validate_name("service", name)
        if isinstance(formerly, str):
            raise ConfigurationError(f"formerly is {formerly!r}: give a list of names")
        self._formerly = tuple(_validate_name("formerly", previous) for previous in formerly)
        self._participants = participants
        # Weak, because a nested function is redefined whenever its enclosing function runs.
        self._identities: WeakKeyDictionary[SagaFunction[..., Any, Any], ServiceIdentity] = (
            WeakKeyDictionary()
        )
        self._source_cache: dict[str, tuple[float, bytes | None]] = {}

    def has_name(self, name: str) -> bool:
        """Return True if `name` is this service's current name or a former one."""
        return name == self.name or name in self._formerly

    def identity_for(self, saga: SagaFunction[..., Any, Any]) -> ServiceIdentity:
        """Return the identity to record for a saga that starts in this process."""
        identity = self._identities.get(saga)
        if identity is None:
            program, file = _locate_function(saga.function)
            participants = tuple(sorted(self._participants()))
            identity = ServiceIdentity(self.name, program, file, participants, platform.node())
            self._identities[saga] = identity
        return identity

    def explain_foreign(
        self, recorded: ServiceIdentity | None, saga: SagaFunction[..., Any, Any]
    ) -> str:
        """Return why a saga belongs to another service, or an empty string if it is this one's."""
        function_name = getattr(saga.function, "__name__", saga.name)
        program = LocalProgram(
            self.identity_for(saga), (saga.name, function_name), self._read_source, self._formerly
        )
        return explain_foreign(recorded, program)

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


def _validate_name(parameter: str, name: object) -> str:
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
