"""The URL of a Paxos log."""

from __future__ import annotations

import re

import msgspec

from ...errors import ConfigurationError
from ..postgresql.url import PostgresURL

EXAMPLE = "paxos://log:password@db1.example,db2.example,db3.example/shop"
VALID_DATABASE_COUNTS = (3, 5)

_URL = re.compile(r"paxos://(?P<login>.*@)?(?P<hosts>[^@/?#]*)(?P<rest>[/?].*)?", re.DOTALL)


class PaxosURL(msgspec.Struct, frozen=True):
    """The URLs of three or five databases that have the same login, database name and schema."""

    databases: tuple[PostgresURL, ...]

    @classmethod
    def parse(cls, url: str) -> PaxosURL:
        """Parse a `paxos://` URL.

        Raises `ConfigurationError` with the cause and the fix, never with the password.
        """
        match = _URL.fullmatch(url)
        if match is None:
            raise ConfigurationError(f"the log's URL is malformed: expected {EXAMPLE}")
        login, rest = match["login"] or "", match["rest"] or ""
        if login.count("@") > 1 or set("/?#") & set(login):
            # An apparent host may be part of a password, so the message quotes nothing.
            raise ConfigurationError(
                "the log's URL contains an unescaped reserved character: in user and password "
                "write @ as %40, / as %2F, ? as %3F, # as %23; give the login once, before the "
                "first host"
            )
        hosts = [host.strip() for host in match["hosts"].split(",") if host.strip()]
        if len(hosts) not in VALID_DATABASE_COUNTS:
            raise ConfigurationError(
                f"a paxos: log needs three databases or five, and its URL names {len(hosts)}: "
                f"{EXAMPLE}"
            )
        duplicate = next((host for host in hosts if hosts.count(host) > 1), None)
        if duplicate is not None:
            raise ConfigurationError(
                f"the log's URL names {duplicate} twice: name each database once"
            )
        try:
            urls = tuple(PostgresURL.parse(f"postgresql://{login}{host}{rest}") for host in hosts)
        except ConfigurationError as error:
            message = str(error).partition(": expected something like ")[0]
            raise ConfigurationError(f"{message}, as in {EXAMPLE}") from None
        if urls[0].lossless:
            raise ConfigurationError(
                "failover in the log's URL has no meaning for paxos: remove it, since the log "
                "needs no failover while a majority of the databases is available"
            )
        return cls(urls)

    @property
    def schema(self) -> str:
        return self.databases[0].schema

    def __str__(self) -> str:
        first, *others = (str(item).removeprefix("postgresql://") for item in self.databases)
        hosts = [item.partition("/")[0].partition("?")[0] for item in (first, *others)]
        return f"paxos://{','.join(hosts)}{first.removeprefix(hosts[0])}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self}>"
