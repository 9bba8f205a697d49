"""The set-ups in which two relays publish an outbox whose database has a synchronous standby.

A writer commits numbered orders, each with a record. In the end the topic must have exactly the
orders of the last primary, in order. The faults are those of `faults` with the same names. While
the standby is cut off, the relays see writes that it lacks, and one may be replaced by a new one.

Direct and keyed rounds have their log in SQLite, whose writes confirm nothing on the standby.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg

from tests.faults.timing import holds_within_blocking, pace_blocking
from tests.faults.torture.failover.faults import REPLICATION_WAITS
from tests.faults.torture.failover.run import Options, Result
from tests.faults.torture.failover.servers import SERVER_TIMEOUT, Pair
from tests.support.participants.kafka.direct_audit import COUNT_PUBLISHED, DIRECT_AUDIT
from tests.support.participants.kafka.outbox import TABLE, create_outbox_table, rows
from tests.support.servers.kafka import QUICK, new_topic, read_committed
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.postgres import query

RELAY_SETUPS = ("direct-rounds", "keyed-rounds", "two-phase-rounds")
RELAY_FAULTS = ("promote-cut-off", "cancel-wait", "promote")
ROUND_TIMEOUT = 2
CUT_OFF_SECONDS = (5 * ROUND_TIMEOUT, 8 * ROUND_TIMEOUT)
"""Several rounds must reach their deadlines, so that later ones find their writes."""
ORDER_INTERVAL = 0.02


def run_relays(options: Options, directory: Path, report: Callable[[str], None]) -> Result:
    """Run the torture, leaving the logs of the relays in `directory`."""
    result = Result()
    with RelaySite(options.setup, directory) as site:
        site.start()
        if not site.publishes_within(SERVER_TIMEOUT):
            raise RuntimeError(f"the relays did not start: see {directory}")
        draw = random.Random(options.seed)
        began = time.monotonic()
        for number, fault in enumerate(itertools.cycle(options.faults)):
            if number >= len(options.faults) and time.monotonic() > began + options.seconds:
                break
            detail = site.inject(fault, draw)
            result.faults[fault] += 1
            report(f"{time.monotonic() - began:5.1f} s  {fault}: {detail}")
            if not site.publishes_within(options.patience):
                result.violations["resumption"] = [f"the relays did not resume after {fault}"]
                break
        orders, records = site.finish(options.patience)
    result.responses["order", "committed"] = len(orders)
    if violations := list(check_records(orders, records)):
        result.violations["records"] = violations
    return result


def check_records(orders: Sequence[int], records: Sequence[int]) -> Iterator[str]:
    """Report each difference between the committed orders and the records of the topic."""
    counts = Counter(records)
    if repeated := [number for number, count in counts.items() if count > 1]:
        yield f"orders {repeated} were published more than once"
    if missing := sorted(set(orders) - counts.keys()):
        yield f"orders {missing} were not published"
    if lost := sorted(counts.keys() - set(orders)):
        yield f"orders {lost} were published, but the database lacks them"
    if list(counts) != sorted(counts):
        yield "the records are out of order"


class RelaySite(ExitStack):
    """The servers, the relay processes and the writer of one run."""

    def __init__(self, setup: str, directory: Path) -> None:
        super().__init__()
        self._setup = setup
        self._directory = directory
        self._pair = Pair({"max_prepared_transactions": "0"} if setup == "keyed-rounds" else {})
        self._relays: dict[Path, subprocess.Popen[bytes]] = {}  # by the file of their output
        self._relay_numbers = itertools.count()
        self._is_stopping = threading.Event()
        self._writer = threading.Thread(target=self._place_orders, daemon=True)

    def start(self) -> None:
        self._brokers = self.enter_context(VersionedBrokers(settings=QUICK))
        self._topic = new_topic(self._brokers)
        self.enter_context(closing(self._pair)).start()
        self._url = self._pair.url()
        create_outbox_table(self._url)
        query(self._url, f"CREATE TABLE orders (number int); {DIRECT_AUDIT}")
        self._write_config()
        self.callback(self._kill_relays)
        self._replace_relays()
        self.callback(self._is_stopping.set)
        self._writer.start()

    def inject(self, fault: str, draw: random.Random) -> str:
        """Inject a fault, heal it, and return its description."""
        detail = "in steady traffic" if fault == "promote" else self._cut_off_standby(draw)
        if fault == "cancel-wait":
            self._pair.connect_standby()
        else:
            self._pair.fail_over()
        return detail

    def publishes_within(self, seconds: float) -> bool:
        """Return whether new orders are published in time, by rounds of the set-up's kind."""
        url = self._pair.primary.url()
        ((last,),) = query(url, "SELECT coalesce(max(number), 0) FROM orders")
        ((direct_rows, _),) = query(url, COUNT_PUBLISHED)
        has_new_order = f"""
            SELECT 1 FROM orders WHERE number > {last} AND number::text::bytea NOT IN (
                SELECT value FROM {TABLE}) LIMIT 1"""

        def is_publishing() -> bool:
            self._restart_unopened_relays()
            if self._setup == "direct-rounds":  # enough of them for both ids to be reused
                return query(url, COUNT_PUBLISHED)[0][0] > direct_rows + 20
            return bool(query(url, has_new_order))

        return holds_within_blocking(is_publishing, seconds)

    def finish(self, seconds: float) -> tuple[list[int], list[int]]:
        """Stop the writer, let the relays catch up, and return the orders and the records."""
        self._is_stopping.set()
        self._writer.join(seconds)
        holds_within_blocking(lambda: not rows(self._url), seconds)
        records = asyncio.run(read_committed(self._brokers.bootstrap_servers, self._topic))
        orders = [number for (number,) in query(self._url, "TABLE orders")]
        return orders, [int(record.value) for record in records]

    def _cut_off_standby(self, draw: random.Random) -> str:
        method = draw.choice(("cancel", "terminate"))
        replaces_relays = draw.random() < 0.3
        seconds = draw.uniform(*CUT_OFF_SECONDS)
        self._pair.standby.stop("immediate")
        self._interrupt_waits(method, ROUND_TIMEOUT)
        if replaces_relays:
            self._replace_relays()
        self._interrupt_waits(method, seconds - ROUND_TIMEOUT)
        return f"waits ended by {method}{', new relays' if replaces_relays else ''}"

    def _interrupt_waits(self, method: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            query(self._pair.primary.url(), f"SELECT pg_{method}_backend(pid) {REPLICATION_WAITS}")
            pace_blocking(0.2)

    def _place_orders(self) -> None:
        numbers = itertools.count(1)
        insert = f"""
            WITH placed AS (INSERT INTO orders VALUES (%s) RETURNING number)
            INSERT INTO {TABLE} (participant, topic, key, value)
            SELECT 'events', %s, 'key', number::text::bytea FROM placed"""
        while not self._is_stopping.wait(ORDER_INTERVAL):
            with suppress(psycopg.Error), psycopg.connect(self._url, autocommit=True) as connection:
                while not self._is_stopping.wait(ORDER_INTERVAL):
                    connection.execute(insert, (next(numbers), self._topic))

    def _write_config(self) -> None:
        log = f"sqlite:///{self._directory}/log.db"
        if self._setup == "two-phase-rounds":
            log = f"{self._url}&failover=lossless"
        lines = (
            'cluster = "shop"',
            f'log = "{log}"',
            "[settings]",
            f"timeout = {ROUND_TIMEOUT}",
            "[participants.shop]",
            'kind = "postgresql"',
            f'url = "{self._url}"',
            "[participants.events]",
            'kind = "kafka"',
            f'bootstrap_servers = "{self._brokers.bootstrap_servers}"',
            'outbox = "shop"',
            f"direct_rounds = {str(self._setup == 'direct-rounds').lower()}",
        )
        (self._directory / "syncpoint.toml").write_text("\n".join(lines))

    def _replace_relays(self) -> None:
        self._kill_relays()
        self._start_relay()
        self._start_relay()

    def _start_relay(self) -> None:
        command = sys.executable, "-m", "syncpoint", "outbox", "relay", "events"
        path = self._directory / f"relay{next(self._relay_numbers)}.log"
        with path.open("wb") as output:
            relay = subprocess.Popen(command, cwd=self._directory, stdout=output, stderr=output)
        self._relays[path] = relay

    def _restart_unopened_relays(self) -> None:
        """Restart the relays that found the log unavailable at startup, as a process manager does.

        A relay that exits for another reason, or after it has opened, stays down.
        """
        for path, relay in list(self._relays.items()):
            if relay.poll() != 1:
                continue
            output = path.read_text()
            if "to diagnose the log" in output and "relay of events is open" not in output:
                del self._relays[path]
                self._start_relay()

    def _kill_relays(self) -> None:
        while self._relays:
            _, relay = self._relays.popitem()
            with relay:
                relay.kill()
