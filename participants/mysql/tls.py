"""TLS for the connections of both drivers, in the modes of MySQL's `--ssl-mode`."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import pymysql
from pymysql.constants import CLIENT, CR

from syncpoint.adapter import ConfigurationError


def create_context(subject: str, mode: str, options: Mapping[str, str]) -> ssl.SSLContext:
    """Load the TLS files in a URL's `options`. `subject` names the URL in error messages."""
    ca, certificate, key = map(options.get, ("ssl_ca", "ssl_cert", "ssl_key"))
    try:
        context = ssl.create_default_context(cafile=ca)
        if certificate or key:  # the empty password prevents a prompt on the terminal
            context.load_cert_chain(certificate or "", key, password="")
    except OSError as error:
        files = ", ".join(filter(None, (ca, certificate, key)))
        raise ConfigurationError(
            f"{subject} names TLS files that cannot be used ({files}): {error}. Fix: "
            "name readable PEM files in ssl_ca, ssl_cert and ssl_key, the key unencrypted"
        ) from error
    context.sslobject_class = _PromptlyClosedTLS
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's generated certificates fail it
    context.check_hostname = mode == "VERIFY_IDENTITY"
    context.verify_mode = ssl.CERT_NONE if mode == "REQUIRED" else ssl.CERT_REQUIRED
    return context


def require_tls(connection: Any, mode: str) -> None:
    """Reject the unencrypted connection that a driver makes if the server offers no TLS."""
    if mode != "DISABLED" and not connection.server_capabilities & CLIENT.SSL:
        connection.close()
        raise pymysql.OperationalError(CR.CR_SSL_CONNECTION_ERROR, "the server offers no TLS")


class _PromptlyClosedTLS(ssl.SSLObject):
    def unwrap(self) -> None:
        """Close without the server's confirmation, since aiomysql offers no way to wait for it."""
        with suppress(OSError):  # SSLWantReadError, or any error of a connection that has ended
            super().unwrap()
