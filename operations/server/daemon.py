"""Daemon lifecycle: serve HTTP immediately, open the coordinator when possible, stop on a signal.

The first SIGTERM or SIGINT starts a graceful shutdown; the second terminates the process.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from ipaddress import ip_address
from pathlib import Path

import uvicorn

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.members.releases import tolerate_unsupported_members
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.scheduling import stop_tasks

from ..signals import STOP_SIGNALS, handle_stop_signals
from .access.authenticator import Authenticator
from .access.limits import (
    KEEP_ALIVE_SECONDS,
    MAX_HEADER_BYTES,
    PROXY_KEEP_ALIVE_SECONDS,
    LimitedH11Protocol,
)
from .access.replication import SYNC_INTERVAL
from .access.tokens import Principal
from .api.endpoints import APIContext
from .api.lra import LRACoordinatorAPI
from .app import create_app
from .health import HealthMonitor

logger = logging.getLogger("syncpoint.server")

OPEN_RETRY_SECONDS = 1.0
SHUTDOWN_GRACE_SECONDS = 2
"""Time allowed for in-progress requests to finish at shutdown."""


async def run(
    coordinator: Coordinator,
    listener: socket.socket,
    authenticator: Authenticator,
    *,
    tls: ssl.SSLContext | None = None,
    terminal_user: Principal | None = None,
    lra: LRACoordinatorAPI | None = None,
) -> None:
    """Run recovery for `coordinator` and serve HTTP on `listener` until a signal arrives.

    Waits for an unreachable log or participant. At shutdown, transactions in progress get
    `drain_timeout` to finish, and the rest are left to other members.

    `lra` is the LRA coordinator API, if enabled. `terminal_user` is the user at the daemon's
    terminal, who is shown a one-time login link.

    Raises:
        ConfigurationError: Startup failed for a reason that waiting cannot fix.
    """
    health = HealthMonitor(coordinator)
    context = APIContext(coordinator, health, authenticator.state_dir.audit)
    keep_alive = (
        PROXY_KEEP_ALIVE_SECONDS if authenticator.config.behind_tls_proxy else KEEP_ALIVE_SECONDS
    )
    server = DaemonHTTPServer(create_app(context, authenticator, lra), tls, keep_alive)
    serving = asyncio.create_task(server.serve(sockets=[listener]))
    context.poller.workers.expect_workers()
    background = [
        asyncio.create_task(context.poller.run()),
        asyncio.create_task(context.audit.run(SYNC_INTERVAL)),
        asyncio.create_task(authenticator.replicate(lambda: coordinator._require_engine().log)),
    ]
    _announce(listener, authenticator, terminal_user, secure=tls is not None)
    task = asyncio.current_task()
    stopping = False
    assert task is not None

    def stop() -> None:
        nonlocal stopping
        stopping = True
        task.cancel()

    with _handle_signals(stop):
        try:
            await _open_coordinator(coordinator, health)
            if lra is not None:
                lra.start(coordinator)
            await asyncio.wait({serving})
        except asyncio.CancelledError:
            if not stopping:
                raise
        finally:
            health.unready_reason = "it is stopping"
            # asyncio still reports the exception of a task that has failed earlier.
            await stop_tasks(each for each in background if not each.done())
            await context.checks.stop()
            if lra is not None:
                await lra.stop()
            await context.audit.publish_changes()  # the state directory may not outlive the daemon
            await coordinator.close()
            await context.poller.close()  # open event streams would delay the server's exit
            server.should_exit = True
            await serving
            emit(logger, logging.INFO, "stopped", "has stopped")


def _announce(
    listener: socket.socket,
    authenticator: Authenticator,
    terminal_user: Principal | None,
    *,
    secure: bool,
) -> None:
    """Report the daemon's URL and how to log in."""
    url = format_url(listener, secure=secure)
    emit(logger, logging.INFO, "listening", "listening on {url}", url=url)
    if terminal_user is not None and authenticator.loopback:
        # Print to the terminal only: logs are retained and may be read by others.
        link = f"{url}{authenticator.create_login_link(terminal_user)}"
        print(f"To log in, open {link} (it works once, for ten minutes)", file=sys.stderr)
    elif not (authenticator.state_dir.tokens.all() or authenticator.config.shared_secret):
        message = (
            "no login token exists yet: create one with `syncpoint token create NAME --role "
            "operator`"
        )
        emit(logger, logging.INFO, "no-tokens", message)


async def _open_coordinator(coordinator: Coordinator, health: HealthMonitor) -> None:
    while True:
        try:
            with tolerate_unsupported_members():
                await coordinator.open(tolerate_unreachable=True)
        except LogUnavailable as error:
            if health.unready_reason != str(error):
                health.unready_reason = str(error)
                message = "waiting for the decision log: {reason}"
                emit(logger, logging.WARNING, "waiting", message, reason=str(error))
            await asyncio.sleep(OPEN_RETRY_SECONDS)
        else:
            health.unready_reason = ""
            if (recovery := coordinator._recovery) is not None:
                recovery.always_sweeps = True
            coordinator._require_engine().reporter.is_daemon = True
            return


@contextmanager
def _handle_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on the first signal, and let the second terminate the process."""
    loop = asyncio.get_running_loop()
    previous_handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}

    def on_signal(number: signal.Signals) -> None:
        for handled in STOP_SIGNALS:
            loop.remove_signal_handler(handled)
            signal.signal(handled, signal.SIG_DFL)
        message = "received {signal}, shutting down; a second signal exits immediately"
        emit(logger, logging.INFO, "stopping", message, signal=number.name)
        stop()

    try:
        with handle_stop_signals(on_signal):
            yield
    finally:
        for number in STOP_SIGNALS:
            signal.signal(number, previous_handlers[number])


class DaemonHTTPServer(uvicorn.Server):
    """A uvicorn server that leaves signal handling and logging configuration to the daemon."""

    def __init__(
        self, app: object, tls: ssl.SSLContext | None, keep_alive: int = KEEP_ALIVE_SECONDS
    ) -> None:
        config = uvicorn.Config(
            app,  # type: ignore[arg-type]
            http=LimitedH11Protocol,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            h11_max_incomplete_event_size=2 * MAX_HEADER_BYTES,
            timeout_keep_alive=keep_alive,
            timeout_graceful_shutdown=SHUTDOWN_GRACE_SECONDS,
        )
        config.load()
        config.ssl = tls
        super().__init__(config)

    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()


# The listening socket. TLS is required if other machines can reach it.

BACKLOG = 128


def create_server_tls_context(certificate: str, key: str) -> ssl.SSLContext | None:
    """Create a server TLS context from a certificate chain and key; None if neither is set.

    Raises:
        ConfigurationError: A file is missing, unreadable or invalid.
    """
    if not certificate and not key:
        return None
    if not certificate or not key:
        given, missing = ("certificate", "key") if certificate else ("key", "certificate")
        raise ConfigurationError(f"there is a {given} and no {missing}: TLS needs both")
    for name, path in (("certificate", certificate), ("key", key)):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise ConfigurationError(
                f"the {name} {path} cannot be read: {error.strerror}"
            ) from error
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password=_reject_password)
    except (ssl.SSLError, ValueError) as error:
        raise ConfigurationError(
            f"the certificate {certificate} and the key {key} do not work together ({error}): "
            "give PEM files that belong together, the key without a password"
        ) from error
    return context


def _reject_password() -> str:
    raise ValueError("the key has a password")


def listen(
    host: str,
    port: int,
    *,
    secure: bool = False,
    option: str = "--port, or as `port` of the table [serve]",
) -> socket.socket:
    """Open a listening socket; port 0 selects a free port.

    `secure` means that clients use TLS, to the daemon or to its proxy. Otherwise only
    loopback addresses are allowed, because an intercepted token can be reused. `option` tells
    the user how to choose another port.

    Raises:
        ConfigurationError: The address is invalid, unsafe or cannot be bound.
    """
    if not 0 <= port <= 65535:
        raise ConfigurationError(f"port {port} does not exist: give one from 0 to 65535")
    try:
        addresses = socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(
            f"host {host!r} cannot be resolved ({error}): give 127.0.0.1"
        ) from error
    family, _, _, _, address = addresses[0]
    if not secure and not all(ip_address(str(info[4][0])).is_loopback for info in addresses):
        raise ConfigurationError(
            f"host {host or '(empty)'} can be reached by other machines, and without TLS they "
            "would see each other's tokens: name `certificate` and `key` in the table [serve], or "
            "with --certificate and --key; or give 127.0.0.1; or, if only a proxy that terminates "
            "TLS can reach it, set `behind_tls_proxy = true`"
        )
    try:
        return socket.create_server(address, family=family, backlog=BACKLOG)
    except OSError as error:
        raise ConfigurationError(_describe_bind_error(host, port, option, error)) from error


def format_url(listener: socket.socket, *, secure: bool = False) -> str:
    """Return the URL of a listening socket."""
    host, port = listener.getsockname()[:2]
    scheme = "https" if secure else "http"
    if ":" in host:
        host = f"[{host}]"
    return f"{scheme}://{host}:{port}"


def is_loopback(listener: socket.socket) -> bool:
    """Return whether the socket is bound to a loopback address."""
    return ip_address(str(listener.getsockname()[0])).is_loopback


def _describe_bind_error(host: str, port: int, option: str, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"port {port} of {host} is taken: stop the program that listens there, or give "
            f"another with {option}"
        )
    if error.errno == errno.EACCES:
        return f"port {port} needs a privilege that this user does not have: give one above 1023"
    return f"nothing can listen on {host}, port {port}: {error.strerror or error}"
