"""Determine the address of a client behind a proxy.

Any client can forge forwarding headers, so they are trusted only from configured addresses.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address

from starlette.datastructures import Headers

from ...config import parse_proxy_networks

FORWARDING_HEADERS = ("x-forwarded-for", "forwarded")
_FOR = re.compile(r'(?:^|;)\s*for\s*=\s*("[^"]*"|[^;\s]*)', re.IGNORECASE)


def is_private_address(peer: str) -> bool:
    """Return whether an address is loopback or private, as a proxy's usually is."""
    address = _parse_address(peer)
    return address is not None and not address.is_global


class TrustedProxies:
    """The addresses and networks whose forwarding headers are trusted."""

    def __init__(self, entries: Iterable[str] = ()) -> None:
        self._networks = [network for entry in entries for network in parse_proxy_networks(entry)]

    def client_address(self, peer: str, headers: Headers) -> str:
        """Return the originating address of a request, as far as it can be trusted.

        Each proxy appends its peer's address. If the two forwarding headers name different clients,
        the client wrote one of them, and both are ignored.
        """
        chains = [
            hops for hops in (_x_forwarded_for_hops(headers), _forwarded_hops(headers)) if hops
        ]
        clients = {self._follow(peer, hops) for hops in chains}
        return clients.pop() if len(clients) == 1 else peer

    def is_trusted(self, peer: str) -> bool:
        """Return whether `peer` is a trusted proxy."""
        address = _parse_address(peer)
        return address is not None and any(address in network for network in self._networks)

    def _follow(self, peer: str, hops: list[str]) -> str:
        """Walk the hops backwards to the first address that is not a trusted proxy."""
        while hops and self.is_trusted(peer) and (caller := _parse_address(hops.pop())):
            peer = str(caller)
        return peer


def _x_forwarded_for_hops(headers: Headers) -> list[str]:
    return [hop for line in headers.getlist("x-forwarded-for") for hop in line.split(",")]


def _forwarded_hops(headers: Headers) -> list[str]:
    """Parse the RFC 7239 `Forwarded` header, in which `for` is optional."""
    elements = [element for line in headers.getlist("forwarded") for element in line.split(",")]
    return [matched[1] if (matched := _FOR.search(element)) else "" for element in elements]


def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address with optional quotes, brackets and port; None if it is invalid."""
    text = text.strip().strip('"')
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
