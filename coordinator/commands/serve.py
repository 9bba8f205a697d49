"""`syncpoint serve` and `syncpoint worker`: commands that run until they are stopped."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from syncpoint.coordinator.commands.access import terminal_principal
from syncpoint.coordinator.commands.options import Application, ConfigFile, requires_extra


def serve(
    config: ConfigFile = None,
    application: Application = None,
    host: Annotated[
        str | None,
        typer.Option(help="The local address to listen on.", show_default="127.0.0.1"),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(help="The port to listen on; 0 picks a free one.", show_default="7979"),
    ] = None,
    certificate: Annotated[
        str | None, typer.Option(metavar="FILE", help="For TLS: the certificate, in PEM.")
    ] = None,
    key: Annotated[str | None, typer.Option(metavar="FILE", help="For TLS: its key.")] = None,
) -> int:
    """Run the daemon: continuous recovery, monitoring and the dashboard.

    Runs alongside services and any number of other daemons. Serves /healthz, /readyz and /metrics.
    Waits for a log or participant that is unreachable. The options can also be set in the [serve]
    table of the configuration file.

    Everything else requires a token from `syncpoint token create`. On a terminal, a login link is
    printed that needs no token. Connections from other machines require TLS.

    On SIGTERM or Ctrl-C, work in progress gets a few seconds to finish, the rest is left to other
    processes, and the daemon exits 0. A second signal stops it immediately.
    """
    from syncpoint.coordinator.commands.target import load_for_serving

    with requires_extra("serve"):
        from syncpoint.coordinator.server import daemon
        from syncpoint.coordinator.server.access.entrance import Authenticator
        from syncpoint.coordinator.server.access.folder import StateDirectory
        from syncpoint.coordinator.server.access.surroundings import log_serve_warnings
        from syncpoint.coordinator.server.listening import (
            create_server_tls_context,
            is_loopback,
            listen,
        )
        from syncpoint.coordinator.server.lra import LRACoordinatorAPI

    coordinator, serve_config = load_for_serving(config, application)
    options = {"host": host, "port": port, "certificate": certificate, "key": key}
    overrides = {name: value for name, value in options.items() if value is not None}
    serve_config = msgspec.structs.replace(serve_config, **overrides)
    context = create_server_tls_context(serve_config.certificate, serve_config.key)
    log_serve_warnings(serve_config)
    with listen(serve_config.host, serve_config.port, secure=context is not None) as listener:
        authenticator = Authenticator(
            StateDirectory(Path(serve_config.folder)),
            loopback=is_loopback(listener),
            secure=context is not None,
            hosts=serve_config.hosts,
            proxies=serve_config.proxies,
            path=serve_config.path,
            open_metrics=serve_config.open_metrics,
            open_lra=serve_config.open_lra,
            per_second=serve_config.requests_per_second,
        )
        lra = LRACoordinatorAPI(
            authenticator.state_dir.audit,
            callbacks=serve_config.lra_callbacks,
            url=serve_config.lra_url,
            is_open=serve_config.open_lra,
            loopback=serve_config.lra_loopback,
            ca=serve_config.lra_ca,
            proxied_hosts=authenticator.hosts,
        )
        local_operator = terminal_principal() if sys.stderr.isatty() else None
        serving = daemon.run(
            coordinator, listener, authenticator, tls=context, terminal_user=local_operator, lra=lra
        )
        asyncio.run(serving)
    return 0
