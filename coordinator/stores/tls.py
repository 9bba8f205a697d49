"""TLS set-up from the files named in a store's URL, and diagnosis of handshake errors."""

from __future__ import annotations

import ssl

from ..errors import ConfigurationError, one_line
from .url import StoreURL


def tls_context(url: StoreURL) -> ssl.SSLContext | None:
    """Return the TLS context, or None without TLS. Raises `ConfigurationError` for a bad file."""
    if not url.tls:
        return None
    try:
        context = ssl.create_default_context(cafile=url.ca)
    except OSError as error:
        raise _unusable_file_error(url, "ca", url.ca, error) from error
    if url.certificate is not None:
        try:
            # An empty password keeps OpenSSL from prompting for one on the terminal.
            context.load_cert_chain(url.certificate, url.key, password="")
        except OSError as error:
            files = " and ".join(filter(None, (url.certificate, url.key)))
            raise _unusable_file_error(url, "cert and key", files, error) from error
    return context


def is_misconfigured(error: ssl.SSLError) -> bool:
    """Return whether a TLS error comes from the settings of either side, not from the network."""
    keywords = "VERSION", "RECORD_LAYER_FAILURE"
    return is_certificate_rejected(error) or any(
        keyword in str(error).upper() for keyword in keywords
    )


def is_certificate_rejected(error: ssl.SSLError) -> bool:
    """Return whether either side of a TLS handshake did not accept the other's certificate."""
    keywords = "CERTIFICATE", "UNKNOWN_CA", "HANDSHAKE_FAILURE"
    return any(keyword in str(error).upper() for keyword in keywords)


def explain_tls_error(url_type: type[StoreURL], error: ssl.SSLError) -> str:
    """Return the cause of a failed TLS handshake with a store, and its fix."""
    cause = one_line(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = error.verify_message
        if "match" in cause or "not valid for" in cause:
            advice = "use a host name in the URL that the server's certificate is valid for"
        elif "expired" in cause:
            advice = "renew it"
        else:
            advice = "set ca in the URL to the certificate file of the authority that signed it"
    elif is_certificate_rejected(error):
        advice = "set cert and key in the URL to a client certificate that the server trusts"
    else:
        advice = f"if it has no TLS, begin the URL with {url_type.scheme}://"
    return f"{cause}: {advice}"


def _unusable_file_error(
    url: StoreURL, option: str, path: str | None, error: OSError
) -> ConfigurationError:
    return ConfigurationError(
        f"{option} in the URL of {url.store} names {path}, which cannot be used: "
        f"{one_line(error)}: name readable files in PEM format, a key without a password"
    )
