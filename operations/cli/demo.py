"""`syncpoint dev`, `demo` and `bench`: commands that start their own database servers."""

from __future__ import annotations

import signal
import sys
from typing import Annotated, Literal

import typer

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.posix import require_posix

from ..signals import set_handler
from .loader import DEFAULT_FILE, requires_extra
from .options import Json, command

app = typer.Typer()


@command(app)
def dev(
    databases: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DATABASE]...", help="The databases to create.", show_default="app"
        ),
    ] = None,
    no_kafka: Annotated[bool, typer.Option("--no-kafka", help="Start only PostgreSQL.")] = False,
) -> int:
    """Start temporary PostgreSQL and Kafka servers for development, until Ctrl-C.

    Creates Syncpoint's tables, and writes `syncpoint.toml` with a participant for each database,
    and `events` for Kafka. The first database has the decision log and the outbox. Prepared
    transactions are enabled only with several databases. Topics are created at first use. Runs no
    recovery and no relay.

    Ctrl-C deletes the data and the file. If you wrote or edited the file, the command keeps it
    and refuses to start.

    Requires the `demo` extra. Exits 0 after a clean stop, 1 if a server exits.
    """
    require_posix("`syncpoint dev`")
    with requires_extra("demo"):
        from syncpoint._demo import dev as dev_servers

    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # `nohup` ignores it
        set_handler(signal.SIGHUP, lambda number, _: sys.exit(128 + number))
    return dev_servers.run(DEFAULT_FILE.absolute(), databases or ["app"], with_kafka=not no_kafka)


@command(app)
def demo(
    transfers: Annotated[
        int, typer.Option(min=1, max=100_000, help="How many transfers to run before the crashes.")
    ] = 400,
    keep: Annotated[
        bool, typer.Option("--keep", help="Leave the two servers running at the end, until Ctrl-C.")
    ] = False,
    cluster: Annotated[
        bool,
        typer.Option("--cluster", help="Kill etcd nodes and coordinators under load."),
    ] = False,
    dashboard: Annotated[
        bool,
        typer.Option(
            "--dashboard",
            help="Serve the dashboard with a steady load, a recovered crash, a parked order and "
            "a missing invoice, until Ctrl-C.",
        ),
    ] = False,
) -> int:
    """Demonstrate a crash and its recovery on two real PostgreSQL servers.

    Starts its own two servers (no root, no Docker) and moves money between them. Kills a process
    with `kill -9` between the two commits, first with hand-written code and then with Syncpoint,
    and recovers. Exits 0 if every result was as expected, 1 if not.
    """
    if dashboard:
        if cluster:
            raise ConfigurationError(
                "--dashboard and --cluster are separate demos: give one of them"
            )
        with requires_extra("demo"):
            from syncpoint._demo import dashboard as dashboard_demo

            # Report a missing package before the servers start.
            from ..server import daemon  # noqa: F401

        return dashboard_demo.run()
    with requires_extra("demo"):
        from syncpoint._demo import main as demo_main
        from syncpoint._demo.cluster import scenario

    if cluster:
        return scenario.run()
    return demo_main.run(transfers=transfers, keep=keep)


@command(app)
def bench(
    clients: Annotated[
        str,
        typer.Option(metavar="N,N,…", help="Numbers of concurrent clients, each measured in turn."),
    ] = "1,8,32,64",
    rounds: Annotated[
        int, typer.Option(min=1, max=1000, help="Number of rounds; the results are their medians.")
    ] = 5,
    seconds: Annotated[
        float, typer.Option(min=0.05, max=3600, help="Duration of one measurement.")
    ] = 3.0,
    only: Annotated[
        str | None,
        typer.Option(
            metavar="NAME,NAME,…",
            help="Only these parts (transfers, log, processes, growth, sagas, kafka, mysql, "
            "mariadb), the sequential, parallel or two-way transfers, or single cases.",
        ),
    ] = None,
    finished: Annotated[
        int,
        typer.Option(min=1, max=100_000_000, help="Transactions in the log for the growth part."),
    ] = 1_000_000,
    log: Annotated[
        Literal["sqlite", "postgresql", "etcd"],
        typer.Option(
            help=(
                "postgresql: also measure a log in one of the two databases. etcd: also measure "
                "logs in etcd with one node and with three."
            )
        ),
    ] = "sqlite",
    rtt: Annotated[
        float,
        typer.Option(
            min=0, max=100, metavar="MS", help="Simulated round-trip time to the databases, in ms."
        ),
    ] = 0.0,
    hot_row: Annotated[
        bool,
        typer.Option("--hot-row", help="All clients update the same row. Sequential cases only."),
    ] = False,
    json: Json = False,
) -> int:
    """Measure transfers across two databases against hand-written baselines on the same servers.

    Starts its own two servers. The sequential transfers update one database after the other, on
    psycopg and through SQLAlchemy. Their baseline is the same libraries with two plain commits.
    Beside it are the floor, a crash-safe commit written by hand in five messages, and Narayana, if
    Java 25 and Maven are installed.
    The two-way transfers deadlock across the databases; their baseline locks in one order.

    Further parts measure transfers that use both databases in parallel; the decision log alone;
    several coordinators on one log; a log with a million finished transactions; three-step sagas
    on a SQLite and a PostgreSQL log, against hand-written loops and, if installed, DBOS; transfers
    from a database to Kafka; and, with the `mysql` extra, transfers from MySQL to PostgreSQL
    against plain commits and hand-written XA.

    `--log postgresql` or `--log etcd` compares that log with a file and with the baselines: for
    transfers, for the log alone, and with several coordinators.

    A full run takes about an hour; `--only sequential --clients 1,32 --rounds 1` takes about two
    minutes. Ctrl-C stops it and prints the results so far.

    `--rtt` delays the databases, but not Kafka or etcd. Its proxy shares the machine's cores, and
    the proxy's CPU time is not reported. The `mariadb` part runs only if `--only` names it.

    Requires the `demo` extra. Exits 1 if the balances are wrong after a measurement.
    """
    require_posix("`syncpoint bench`")
    with requires_extra("demo"):
        from syncpoint._bench import cases, runner

    return runner.run(
        clients=cases.parse_clients(clients),
        rounds=rounds,
        seconds=seconds,
        only=cases.parse_only(only, shared=log != "sqlite", hot_row=hot_row),
        log=log,
        finished=finished,
        as_json=json,
        rtt_ms=rtt,
        hot_row=hot_row,
    )
