"""Load a command's coordinator from a file (`--config`) or a module (`--app`), and open it.

Commands that must work while participants are down open only the decision log.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    contextmanager,
    redirect_stdout,
    suppress,
)
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from syncpoint._console import notify
from syncpoint.coordinator.config import ConfigSource, ServerConfig
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    TransactionError,
    install_command,
    one_line,
)
from syncpoint.coordinator.log import get_log_file, open_log, open_only_log, require_log_file
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.kv.bootstrap import LogSealed
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.log.server_versions import tolerate_unsafe_servers
from syncpoint.coordinator.passwords import is_secret_address
from syncpoint.coordinator.runtime.commands import (
    complete_commands,
    get_default_application,
    set_invocation,
)
from syncpoint.saga.core.failing import FailureThreshold
from syncpoint.saga.journal.envelopes import with_payload_codec

from ..admin.sagas import SagaReader
from ..server.access.replication import SharedAccess, read_sealed_access, read_shared_access
from ..server.access.state_dir import StateDirectory
from ..server.access.tokens import AccessToken

DEFAULT_FILE = Path("syncpoint.toml")
DEFAULT_TIMEOUT = 5.0
_DESCRIPTOR_DIRECTORIES = (Path("/dev"), Path("/dev/fd"))

LogOperation = Callable[[Log], Awaitable[object]]


@dataclass(frozen=True)
class ConfigOptions:
    """The values of `--config` and `--app`, which say where a command finds its coordinator.

    Attributes:
        config: The configuration file. Defaults to SYNCPOINT_CONFIG, then ./syncpoint.toml. With
            `application`, it supplies only the daemon's settings.
        application: MODULE:ATTRIBUTE, imported with the working directory on the path.
    """

    config: Path | None = None
    application: str | None = None

    def load_coordinator(self) -> Coordinator:
        """Return the unopened coordinator, for commands that do not need the daemon's settings."""
        self.require_one_source()
        return self._loaded.coordinator

    def load_for_service(self) -> Coordinator:
        """Like `load_coordinator`, for a worker or relay, whose stdout is the application's."""
        self.require_one_source()
        self._load_with_stdout()
        return self._loaded.coordinator

    def load_with_existing_log(self) -> Coordinator:
        """Return the unopened coordinator, for commands that report on the contents of its log.

        Raises:
            ConfigurationError: The log is a missing file. A new, empty log would wrongly suggest
                that nothing is in doubt.
        """
        coordinator = self.load_coordinator()
        require_log_file(coordinator.log_url)
        return coordinator

    def load_for_serving(self) -> tuple[Coordinator, ServerConfig]:
        """Return the unopened coordinator and the daemon's settings.

        Raises:
            ConfigurationError: The file, the module or the attribute is missing or invalid.
        """
        self._load_with_stdout()
        return self._loaded.with_serve(ConfigSource.parse_serve)

    def load_for_command(self) -> tuple[Coordinator, ServerConfig]:
        """Like `load_for_serving`, but without the settings for TLS and single sign-on.

        The shared secret is empty if this process cannot resolve it.
        """
        return self._loaded.with_serve(_parse_for_command)

    def load_for_check(self) -> tuple[Coordinator, ServerConfig]:
        """Like `load_for_serving`, but without the secrets that this process cannot resolve."""
        return self._loaded.with_serve(
            lambda source: source.parse_serve(source.find_missing_secrets())
        )

    def find_missing_secrets(self) -> dict[str, str]:
        """Return the keys of the daemon's secrets that this process cannot resolve, and why."""
        source = self._loaded.source
        return {} if source is None else source.find_missing_secrets()

    def add_to_printed_commands(self, *, for_other_shell: bool = False) -> None:
        """Make the commands that this process suggests select the same configuration.

        Args:
            for_other_shell: The reader has neither this environment nor this working directory.
        """
        path = self.config
        if for_other_shell and self.application is None and os.environ.get("SYNCPOINT_CONFIG"):
            path = path or _default_file()
        config = None
        if path is not None:
            # Not a pipe or a descriptor of this process, nor a URL that may have a password.
            is_reusable = os.path.isfile(path) and path.parent not in _DESCRIPTOR_DIRECTORIES
            config = str(path.absolute() if for_other_shell else path) if is_reusable else "FILE"
        is_secret = is_secret_address(self.application or "")
        set_invocation(None if is_secret else self.application, config)

    def require_one_source(self) -> None:
        """Raise `ConfigurationError` if both options are given."""
        if self.application is None or self.config is None:
            return
        if self.application == get_default_application():
            raise ConfigurationError("this command reads the setting SYNCPOINT: omit --config")
        raise ConfigurationError("both --app and a configuration file are named: give one of them")

    @cached_property  # the file may be a pipe, which can be read only once
    def _loaded(self) -> _Loaded:
        # Stdout has the command's result, such as SQL or JSON. A logging handler that the
        # application creates for it during the import keeps writing to stderr.
        with redirect_stdout(sys.stderr):
            return _load(self.config, self.application)

    def _load_with_stdout(self) -> None:
        if "_loaded" not in vars(self):
            vars(self)["_loaded"] = _load(self.config, self.application)


class _Loaded(msgspec.Struct, frozen=True):
    coordinator: Coordinator
    source: ConfigSource | None
    directory: Path

    def with_serve(
        self, parse: Callable[[ConfigSource], ServerConfig]
    ) -> tuple[Coordinator, ServerConfig]:
        serve = ServerConfig() if self.source is None else parse(self.source)
        url = self.coordinator.log_url
        folder = serve.folder or find_state_directory(url, serve, self.directory)
        return self.coordinator, msgspec.structs.replace(serve, folder=folder)


def _default_file() -> Path:
    return Path(os.environ.get("SYNCPOINT_CONFIG") or DEFAULT_FILE)


def _parse_for_command(source: ConfigSource) -> ServerConfig:
    return source.parse_serve({*source.DAEMON_KEYS, *source.find_missing_secrets()})


def load_default_serve_config() -> ServerConfig:
    """Return the `[serve]` table of the default file, or the defaults if it cannot be read."""
    with suppress(ConfigurationError):
        return _parse_for_command(ConfigSource(_default_file()))
    return ServerConfig()


def load_for_copy(source: str, target: str) -> tuple[ServerConfig, Path | None]:
    """Return the default file's `[serve]` table and directory, if it names one of these logs."""
    with suppress(ConfigurationError):
        file = ConfigSource(_default_file())
        parsed = file.parse()
        own, *others = (
            str(get_log_file(url) or open_log(url)[0].location or url)
            for url in (parsed.log, source, target)
        )
        if own in others:
            return _parse_for_command(file), parsed.path.parent
    return ServerConfig(), None


def find_state_directory(url: str, serve: ServerConfig, config_directory: Path | None) -> str:
    """Return the directory for tokens and the audit log, or an empty string if it is unknown."""
    file = get_log_file(url)
    default = "" if config_directory is None else str(config_directory / "syncpoint.access")
    return serve.folder or (default if file is None else f"{file}.access")


@contextmanager
def moving_state_directory(source: str, target: str) -> Iterator[None]:
    """Move the state directory to where the daemon will look for it after `log copy`.

    It is linked first, because a finished copy cannot be repeated, and moved last, because the
    target of a failed copy may be deleted.
    """
    configured = load_for_copy(source, target)
    old, new = (find_state_directory(url, *configured) for url in (source, target))
    is_needed = old != new and (not old or os.path.isdir(old))
    if is_needed and old and new:
        StateDirectory(Path(old)).link(Path(new))
    yield
    if not is_needed:
        return
    if not (old and new):
        default = "syncpoint.access next to the daemon's syncpoint.toml"
        notify(
            f"{_default_file()} does not name this log, so the daemon's tokens were not moved: "
            f"unless [serve] sets `folder`, move {old or default} to {new or default}",
            logging.WARNING,
        )
    elif StateDirectory.swap(Path(new)):
        notify(f"the daemon's tokens and audit log are in {new} now", logging.INFO)
    else:
        notify(
            f"the daemon's tokens and audit log stay in {os.path.realpath(new)}: keep that "
            f"directory, or replace the link {new} with it",
            logging.WARNING,
        )


def _load(config: Path | None, application: str | None) -> _Loaded:
    if application is None:
        source = ConfigSource(Path(config or _default_file()))
        parsed = source.parse()
        return _Loaded(Coordinator.from_config(parsed), source, parsed.path.parent)
    if is_secret_address(application):
        raise ConfigurationError("--app is a URL: name a Coordinator, as in shop.db:coordinator")
    module_name, colon, attribute = application.partition(":")
    if not (module_name and colon and attribute):
        raise ConfigurationError(f"--app {application}: write it as shop.db:coordinator")
    target = _import_application(application, module_name)
    for part in attribute.split("."):
        if not hasattr(target, part):
            raise ConfigurationError(
                f"--app {application}: there is no {part!r} in {module_name}; name the Coordinator "
                "object that this module holds"
            )
        target = getattr(target, part)
    if not isinstance(target, Coordinator):
        raise ConfigurationError(
            f"--app {application} is a {type(target).__name__}: name a Coordinator object"
        )
    return _Loaded(target, None if config is None else ConfigSource(config), Path())


def _import_application(application: str, module_name: str, sets_up_django: bool = False) -> object:
    cwd = str(Path.cwd())
    if cwd not in sys.path:
        sys.path.insert(0, cwd)
    try:
        if sets_up_django:  # as manage.py does, for a module that imports models
            importlib.import_module("django").setup()
        module = importlib.import_module(module_name)
        hasattr(module, application.partition(":")[2])  # the module may create it only now
        return module
    except Exception as error:
        if type(error).__name__ == "AppRegistryNotReady" and not sets_up_django:
            return _import_application(application, module_name, sets_up_django=True)
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if missing is not None and f"{module_name}.".startswith(f"{missing}."):
            raise ConfigurationError(
                f"--app {application}: there is no module {missing!r}; name one that can be "
                f"imported from {cwd} or is installed"
            ) from error
        raise ConfigurationError(
            f"--app {application}: importing {module_name} raised {type(error).__name__}: {error}"
        ) from error


@asynccontextmanager
async def open_coordinator(
    coordinator: Coordinator, *, tolerate_unreachable: bool = True
) -> AsyncIterator[None]:
    """Open the coordinator for the block, without the sweep, so that only the command acts."""
    with tolerate_unsafe_servers():
        await coordinator.open(sweep=False, tolerate_unreachable=tolerate_unreachable)
    try:
        yield
    finally:
        await coordinator.close()


@contextmanager
def requires_extra(extra: str) -> Iterator[None]:
    """Turn an `ImportError` into a `ConfigurationError` that says how to install `extra`."""
    try:
        yield
    except ImportError as error:
        raise ConfigurationError(
            f"{error}; this command needs more packages: {install_command(extra)}"
        ) from error


def open_service(
    coordinator: Coordinator, listen: str | None
) -> AbstractAsyncContextManager[object]:
    """Open a worker's or relay's coordinator for the block, and serve the address of `--listen`."""
    if listen is None:
        return coordinator
    with requires_extra("serve"):
        from ..server.probes import open_with_probes
    return open_with_probes(coordinator, listen)


def run_with_coordinator[T](
    coordinator: Coordinator,
    operation: Callable[[], Awaitable[T]],
    *,
    tolerate_unreachable: bool = True,
) -> T:
    """Run an operation inside `open_coordinator`, and return its result."""

    async def run() -> T:
        async with open_coordinator(coordinator, tolerate_unreachable=tolerate_unreachable):
            return await operation()

    return asyncio.run(run())


def run_with_log(url: str, operation: LogOperation, timeout: float | None = None) -> None:
    """Run an operation on the log, unless the log does not exist. It is never created.

    Opening has the store's own timeouts. Its duration is added to the operation's `timeout`, since
    both take longer with a distant server.
    """

    async def run() -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        async with open_existing_log(url) as log:
            if log is not None:
                async with asyncio.timeout(None if timeout is None else timeout + clock() - began):
                    await operation(log)

    asyncio.run(run())


def try_with_log(url: str, operation: LogOperation, timeout: float = DEFAULT_TIMEOUT) -> str:
    """Like `run_with_log`, but return the log's error as text, or an empty string."""
    return _catch_log_error(lambda: run_with_log(url, operation, timeout), timeout)


def _catch_log_error(action: Callable[[], None], timeout: float) -> str:
    try:
        action()
    except TimeoutError:
        return f"the decision log did not respond within {timeout:g} s"
    except (TransactionError, OSError) as error:
        return complete_commands(one_line(error))
    return ""


def try_read_shared_access(url: str) -> tuple[SharedAccess, str]:
    """Return the tokens in the log, or none and the log's error."""
    states = [SharedAccess()]

    async def read(log: Log) -> None:
        states.append(await read_shared_access(log))

    def load() -> None:
        try:
            run_with_log(url, read, DEFAULT_TIMEOUT)
        except LogSealed:  # the command that removes the seal may need a token
            states.append(asyncio.run(read_sealed_access(url)))

    problem = _catch_log_error(load, DEFAULT_TIMEOUT)
    return states[-1], problem


def load_local_tokens(serve: ServerConfig) -> list[AccessToken]:
    """Return the tokens of the state directory, or none if this user cannot read it."""
    if serve.folder:
        with suppress(ConfigurationError):
            return StateDirectory(Path(serve.folder)).tokens.all()
    return []


def load_tokens(serve: ServerConfig, url: str) -> tuple[list[AccessToken], str]:
    """Return the unrevoked tokens of the state directory and the log, and the log's error."""
    shared, problem = try_read_shared_access(url)
    tokens = [*shared.trusted_tokens(serve.shared_secret), *load_local_tokens(serve)]
    return [token for token in tokens if token.id not in shared.revoked], problem


@asynccontextmanager
async def open_journals(coordinator: Coordinator) -> AsyncIterator[SagaReader]:
    """Open the coordinator's log for reading and writing saga journals.

    Raises:
        ConfigurationError: The URL is invalid, or the log cannot be used.
        LogUnavailable: The log cannot be reached.
    """
    async with open_only_log(coordinator.log_url) as (log, members):
        journal = with_payload_codec(log, coordinator._payloads)
        yield SagaReader(
            journal, await members.alive(), FailureThreshold.from_settings(coordinator.settings)
        )
