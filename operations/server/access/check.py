"""Checks of the `[serve]` configuration: hosts, proxies, anonymous access and key files."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from shlex import quote
from urllib.parse import urlsplit

from syncpoint.coordinator.config import OIDCConfig, ServerConfig
from syncpoint.coordinator.errors import install_command
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.runtime.log_setup import emit

from .hosts import is_allowed_host, is_loopback_host, normalize_authority, parse_host_name
from .state_dir import SESSION_KEY_FILE
from .tokens import AccessToken, Role

logger = logging.getLogger("syncpoint.server")


def log_serve_warnings(config: ServerConfig) -> None:
    """Log the findings of `check_serve_config` as warnings."""
    for finding in check_serve_config(config):
        message = "{setting}: {problem}: {fix}"
        emit(
            logger,
            logging.WARNING,
            "set-up",
            message,
            setting=finding.subject,
            problem=finding.message,
            fix=finding.fix,
        )


def check_serve_config(config: ServerConfig) -> Iterator[Finding]:
    """Yield findings for ineffective or unsafe settings. None of them prevents startup."""
    for entry in config.hosts:
        if not normalize_authority(entry):
            yield Finding(
                "hosts",
                Level.NOTE,
                f"no request can match {entry!r}, so this entry allows nothing",
                "write each name in full, as it appears in the browser, such as 'sync.example'",
            )
    if config.behind_tls_proxy and not config.hosts:
        yield Finding(
            "hosts",
            Level.NOTE,
            "with `behind_tls_proxy`, the daemon does not know under which name it is served",
            'name it in the table [serve], for instance `hosts = ["sync.example"]`',
        )
    is_proxied = config.behind_tls_proxy or (config.hosts and is_loopback_host(config.host))
    if is_proxied and not config.proxies:
        yield Finding(
            "proxies",
            Level.NOTE,
            "all clients behind the proxy count as one client, and share one rate limit",
            'name the proxy in the table [serve], for instance `proxies = ["127.0.0.1"]`',
        )
    is_exposed = config.hosts or config.proxies or not is_loopback_host(config.host)
    if config.open_metrics and is_exposed:
        yield Finding(
            "open_metrics",
            Level.NOTE,
            "anyone who can reach the daemon or its proxy can read /metrics",
            "give Prometheus a token with the reader role, and remove `open_metrics`",
        )
    if config.open_lra and is_exposed:
        yield Finding(
            "open_lra",
            Level.NOTE,
            "anyone who can reach the daemon or its proxy can begin and end long running actions",
            "let only your services reach /lra-coordinator, or give them tokens and remove "
            "`open_lra`",
        )
    if config.oidc:
        public = urlsplit(config.oidc.redirect_url).netloc
        authorities = filter(None, map(normalize_authority, config.hosts))
        names = set(map(parse_host_name, authorities))
        if not is_allowed_host(public, is_loopback_host(config.host), names):
            yield Finding(
                "hosts",
                Level.NOTE,
                f"the daemon rejects requests for {public}, the host of `redirect_url`",
                f'add "{public}" to `hosts` of the table [serve]',
            )
    yield from _check_key_files(config)


async def check_issuer(config: OIDCConfig) -> Finding:
    """Test the identity provider, if the packages for single sign-on are installed."""
    try:
        from .oidc import OIDCClient
    except ImportError as error:
        message = f"the issuer was not tested: {error}"
        return Finding("oidc", Level.NOTE, message, install_command("oidc"))
    return await OIDCClient(config).check_issuer()


def check_tokens(tokens: Iterable[AccessToken]) -> Iterator[Finding]:
    """Yield a finding that lists the valid `app` tokens that can start any saga."""
    unlimited = {
        f"{token.name} ({token.id})"
        for token in tokens
        if token.role is Role.APP and token.may_start is None and not token.expired
    }
    if unlimited:
        yield Finding(
            "tokens",
            Level.NOTE,
            f"these app tokens can start any saga: {', '.join(sorted(unlimited))}",
            "replace each with `syncpoint token create NAME --role app --may-start FUNCTION` or "
            "`--no-start`, and revoke the old one by its id",
        )


def _check_key_files(config: ServerConfig) -> Iterator[Finding]:
    if config.key and is_accessible_to_others(Path(config.key)):
        yield Finding(
            "key",
            Level.NOTE,
            f"other users may read {config.key}, and could impersonate the daemon",
            f"`chmod 600 {quote(config.key)}`, or set the mode 0400 where a container mounts it",
        )
    if is_accessible_to_others(session_key := Path(config.folder) / SESSION_KEY_FILE):
        yield Finding(
            "folder",
            Level.NOTE,
            f"other users may read {session_key}, and could log in as anybody",
            f"`rm {quote(str(session_key))}`, then restart every daemon that uses this directory: "
            "a new key is generated, and users log in again",
        )


def is_accessible_to_others(file: Path) -> bool:
    """Return whether a file's permissions let other users access it.

    Group access counts only if this user owns the file, since a file owned by root, for example, is
    normally granted to a service through its group. ACL entries also show in the group bits.
    """
    try:
        file_stat = file.stat()
    except OSError:
        return False
    others = stat.S_IRWXO | (stat.S_IRWXG if file_stat.st_uid == os.geteuid() else 0)
    return bool(file_stat.st_mode & others)
