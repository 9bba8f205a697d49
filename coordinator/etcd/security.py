"""TLS set-up for etcd, and its error messages."""

from __future__ import annotations

import ssl

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.stores import security


def tls_context(url: EtcdPlace) -> ssl.SSLContext | None:
    """Return a TLS context for HTTP/2, or None without TLS. Raises `ConfigurationError`."""
    context = security.tls_context(url)
    if context is not None:
        context.set_alpn_protocols(["h2"])
    return context


def mend_tls(endpoint: str, error: ssl.SSLError) -> ConfigurationError:
    """Return an error that explains a failed handshake and its fix."""
    explanation = security.explain_tls_error(EtcdPlace, error)
    return ConfigurationError(f"TLS handshake with etcd at {endpoint} failed: {explanation}")
