"""The servers of a campaign, which start on first use, and the databases of each world."""

from __future__ import annotations

import secrets
import threading
from contextlib import ExitStack, contextmanager

from syncpoint.coordinator.embedded.process import ProcessGroup
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers import kafka, mysql, postgres
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.storage import find_memory_directory

CHEAP = {
    "fsync": "off",
    "full_page_writes": "off",
    "autovacuum": "off",
    "jit": "off",
}


class Servers(ExitStack):
    """A context manager. `get_brokers` returns a running broker, in place of a new one."""

    def __init__(self, get_brokers=None):
        super().__init__()
        ProcessGroup.parent = find_memory_directory()
        self._lock = threading.Lock()
        self._running = {}
        self._get_brokers = get_brokers or (lambda: self._start("kafka", VersionedBrokers))

    @contextmanager
    def lend(self, configuration):
        """Yield the URLs of new databases, also for the `log`, and `brokers` with a `topic`."""
        with ExitStack() as databases:
            addresses = {}
            for db in configuration.all_databases:
                if configuration.is_mysql(db):
                    database = self._lend_mysql_database()
                else:
                    database = self._lend_postgres_database(configuration.can_prepare(db))
                addresses[db] = databases.enter_context(database)
            addresses["log"] = addresses["a"]
            if configuration.layout == "own-log":
                addresses["log"] = databases.enter_context(self._lend_postgres_database(True))
            if configuration.has_broker:
                brokers = self._get_brokers()
                addresses["brokers"] = brokers.bootstrap_servers
                addresses["topic"] = kafka.new_topic(brokers)
            yield addresses

    def _start(self, name, create):
        with self._lock:
            if name not in self._running:
                self._running[name] = self.enter_context(create())
            return self._running[name]

    @contextmanager
    def _lend_postgres_database(self, can_prepare):
        slots = 200 if can_prepare else 0
        server = self._start(slots, lambda: EmbeddedServer(CHEAP, max_prepared_transactions=slots))
        postgres.cache_connections(server.url())
        name = f"t{secrets.token_hex(6)}"
        postgres.query(server.url(), f"CREATE DATABASE {name} STRATEGY file_copy")
        yield server.url(name)
        prepared = f"SELECT gid FROM pg_prepared_xacts WHERE database = '{name}'"
        for (gid,) in postgres.query(server.url(), prepared):
            postgres.query(server.url(name), f"ROLLBACK PREPARED '{gid}'")
        postgres.query(server.url(), f"DROP DATABASE {name} (FORCE)")

    @contextmanager
    def _lend_mysql_database(self):
        """Yield a database that is not dropped, since a leaked branch would block that."""
        server = self._start("mysql", mysql.new_server)
        name = f"t{secrets.token_hex(6)}"
        yield server.create_database(name)
        server.query(f"REVOKE ALL ON {name}.* FROM app")
