"""`manage.py migrate` with the migrations that the app `syncpoint.django` ships."""

from __future__ import annotations

import hashlib
from pathlib import Path

from syncpoint import Coordinator
from syncpoint.django import migrations
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.restricted_role import list_tables
from tests.support.django_app_project import CLOSED_DATABASE, AppProject, describe_database
from tests.support.servers.postgres import new_database, query

SHIPPED = {"0001_initial": "19225ca93a99a10e"}
"""Each migration, with the digest of its scripts."""
DIRECTORY = Path(migrations.__file__).parent

SAGA_OUTBOX = "public.syncpoint_saga_outbox"
OUTBOX = "public.syncpoint_outbox"
BARRIER = "public.syncpoint_barrier"
LOG = "syncpoint.log"


def list_statements(url: str, *, ordered: bool = True) -> list[str]:
    database = PostgreSQL("shop", url)
    kafka = Kafka("kafka", CLOSED_ADDRESS, outbox=database, ordered=ordered)
    coordinator = Coordinator(url, cluster="shop", participants=[database, kafka])
    return schema_statements(coordinator)


def read_scripts(migration: str) -> str:
    return "".join(path.read_text() for path in sorted(DIRECTORY.glob(f"{migration}_sql/*.sql")))


def test_shipped_migrations_never_change():
    names = [path.stem for path in DIRECTORY.glob("0*.py")]
    digests = {name: hashlib.sha256(read_scripts(name).encode()).hexdigest()[:16] for name in names}
    assert digests == SHIPPED


def test_changed_table_definition_has_new_migration():
    [mysql] = MySQL("shop", f"mysql://shop@{CLOSED_ADDRESS}/shop").schemas()
    statements = list_statements(CLOSED_DATABASE) + list_statements(CLOSED_DATABASE, ordered=False)
    latest = read_scripts(max(SHIPPED)).replace("{schema}", "syncpoint")
    for statement in (*statements, *mysql.statements(())):
        assert statement in latest, "ship a new migration, which also alters existing tables"


def test_first_migrate_refuses_default_names_that_would_strand_rows(stock_server, tmp_path):
    url = new_database(stock_server)
    for statement in list_statements(url):
        query(url, statement)
    query(url, "INSERT INTO syncpoint_position VALUES ('events', 'search', 'orders', 0, 1, 7, '')")
    query(
        url,
        "INSERT INTO syncpoint_saga_outbox (cluster, service, target_service, saga, kind, name, "
        "payload) VALUES ('retail', 'shop', 'shop', 'pay-1', 'start', 'pay', '')",
    )
    project = AppProject(tmp_path, url)
    project.install(kafka=CLOSED_ADDRESS)
    cluster, kafka = project.manage("migrate", "syncpoint", code=1).splitlines()[-2:]
    assert "'retail'" in cluster
    assert "set SYNCPOINT['cluster']" in cluster
    assert "'events'" in kafka
    assert "set 'name' in SYNCPOINT['kafka']" in kafka
    stated = {"cluster": "shop", "kafka": {"bootstrap_servers": CLOSED_ADDRESS, "name": "events"}}
    project.configure(f"SYNCPOINT |= {stated}")
    assert "0001_initial... OK" in project.manage("migrate", "syncpoint")


def test_migrate_adopts_tables_and_reversing_keeps_them(stock_server, tmp_path):
    url = new_database(stock_server)
    for statement in list_statements(url):
        query(url, statement)
    query(url, "INSERT INTO syncpoint_outbox (participant, topic) VALUES ('kafka', 'orders')")
    query(url, "INSERT INTO syncpoint.log VALUES ('key', 'value', 1, 1)")
    project = AppProject(tmp_path, url)
    project.install(kafka=CLOSED_ADDRESS)
    output = project.execute("""
        call_command("migrate", "syncpoint")
        call_command("makemigrations", "syncpoint", check_changes=True)
        call_command("migrate", "syncpoint", "zero")
    """)
    assert "Unapplying syncpoint.0001_initial... OK" in output
    assert query(url, "SELECT topic FROM syncpoint_outbox") == [("orders",)]
    assert query(url, "SELECT value FROM syncpoint.log") == [(b"value",)]


def test_sqlmigrate_prints_working_script_and_creates_nothing(stock_server, tmp_path):
    url = new_database(stock_server)
    project = AppProject(tmp_path, url)
    project.install(kafka=CLOSED_ADDRESS, log={"schema": "decisions"})
    script = project.execute("""
        import msgspec
        from syncpoint.participants.postgres.sql import barrier_table

        msgspec.structs.force_setattr(barrier_table.DEFINITION, "create", "of a later release")
        call_command("sqlmigrate", "syncpoint", "0001")
    """)
    assert "decisions.log" not in list_tables(url)
    query(url, script)
    assert {"decisions.log", BARRIER, OUTBOX, SAGA_OUTBOX} <= list_tables(url)
    triggers = set(query(url, "SELECT tgname FROM pg_trigger WHERE NOT tgisinternal"))
    assert triggers == {("syncpoint_outbox_order",), ("syncpoint_saga_outbox_commit",)}


def test_missing_table_suggests_migrate(stock_server, tmp_path):
    project = AppProject(tmp_path, new_database(stock_server))
    project.install(kafka=CLOSED_ADDRESS)
    output = project.execute("""
        from django.db import connection, transaction
        from syncpoint import ConfigurationError
        from syncpoint.django import kafka, sagas

        @sagas.saga
        def pay() -> None: pass

        send = lambda: kafka.blocking.send("orders", "new", connection=connection)
        for call in (send, pay.using(connection).enqueue):
            try:
                transaction.atomic(call)()
            except ConfigurationError as error:
                print(error)
    """)
    assert output.count("Fix: create it with `python manage.py migrate`") == 2


def test_migrate_follows_aliases_routers_and_later_keys(stock_server, tmp_path):
    urls = {alias: new_database(stock_server) for alias in ("default", "ledger", "other", "routed")}
    project = AppProject(tmp_path, urls["default"])
    project.install(databases=["ledger", "routed"])
    for alias, url in urls.items():
        project.configure(f"DATABASES[{alias!r}] = {describe_database(url)}")
    project.configure("""
        DATABASES["lite"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "lite.db"}
        class Router:
            def allow_migrate(self, db, app_label, **hints):
                return db != "routed"
        DATABASE_ROUTERS = [Router()]
    """)
    migrate_all = f"""
        for alias in {[*urls, "lite"]}:
            call_command("migrate", "syncpoint", database=alias)
        call_command("check")
    """

    def list_own_tables() -> dict[str, set[str]]:
        return {alias: list_tables(url) & {LOG, BARRIER, OUTBOX} for alias, url in urls.items()}

    assert project.execute(migrate_all).count("syncpoint.W001") == 1
    expected = {"default": {LOG, BARRIER}, "ledger": {BARRIER}, "other": set(), "routed": set()}
    assert list_own_tables() == expected

    project.configure(
        f"SYNCPOINT['kafka'] = {CLOSED_ADDRESS!r}; SYNCPOINT['databases'] += ['other']"
    )
    project.execute(migrate_all)
    assert list_own_tables() == expected | {"default": {LOG, BARRIER, OUTBOX}, "other": {BARRIER}}


def test_migrate_creates_tables_on_mysql_which_needs_another_log(mysql_database, tmp_path):
    arguments = mysql_database.connect_args | {"user": "root"}
    entry = {"ENGINE": "django.db.backends.mysql", "NAME": arguments.pop("database")}
    entry |= {key.upper(): value for key, value in arguments.items()}
    for (table,) in mysql_database.query("SHOW TABLES LIKE 'syncpoint%'"):
        mysql_database.query(f"DROP TABLE {table}")
    project = AppProject(tmp_path)
    project.install()
    project.configure(
        f"import pymysql; pymysql.install_as_MySQLdb(); DATABASES['default'] = {entry}"
    )
    assert "give the URL of another log" in project.manage("check", code=1)
    project.configure("SYNCPOINT['log'] = 'sqlite:///log.db'")
    project.manage("migrate", "syncpoint")
    assert ("syncpoint_marker",) in mysql_database.query("SHOW TABLES")
