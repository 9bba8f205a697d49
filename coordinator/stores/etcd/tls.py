"""TLS set-up for etcd, and its error messages."""

from __future__ import annotations

import ssl

from ...errors import ConfigurationError
from .. import tls
from .url import EtcdURL


def tls_context(url: EtcdURL) -> ssl.SSLContext | None:
    """Return a TLS context for HTTP/2, or None without TLS. Raises `ConfigurationError`."""
    context = tls.tls_context(url)
    if context is not None:
        context.set_alpn_protocols(["h2"])
    return context


def tls_handshake_error(endpoint: str, error: ssl.SSLError) -> ConfigurationError:
    """Return an error that explains a failed handshake and its fix."""
    explanation = tls.explain_tls_error(EtcdURL, error)
    return ConfigurationError(f"TLS handshake with etcd at {endpoint} failed: {explanation}")
