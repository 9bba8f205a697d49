"""The app `syncpoint.django`: its setting, system checks, discovery and management command."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.django_app_project import CLOSED_DATABASE, AppProject, describe_database
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until_blocking

SECRET = "sixteen-characters-or-more"
MODELS = """
    from django.db import models
    from syncpoint.django import coordinator, sagas as _

    from orders.sagas import confirm

    class Order(models.Model):
        class Status(models.TextChoices):
            CONFIRMED = "confirmed"

        status = models.TextField(default="new")
"""
SAGAS = """
    from syncpoint.django import sagas

    from orders import models

    @sagas.saga
    def confirm(order_id: int) -> None:
        mark(order_id, models.Order.Status.CONFIRMED)

    @sagas.step(transactional=True, pivot=True)
    def mark(order_id: int, status: models.Order.Status) -> None:
        models.Order.objects.filter(pk=order_id).update(status=status)
"""
OPENING_APP = """
    from django.apps import AppConfig

    class Orders(AppConfig):
        name = "orders"

        def ready(self):
            from syncpoint.django import coordinator, sagas

            coordinator.blocking.open()

            @sagas.saga
            def defined_after_opening() -> None: pass
"""
HANDLER = """
    from syncpoint.django import kafka

    @kafka.consumer("orders", group="shipping")
    def ship(record):
        pass
"""

MISTAKES = [
    ({"service": None}, "E001", "['service']", 'write SYNCPOINT = {"service": "shop"}'),
    ({"kafak": "host:1"}, "E002", "['kafak']", "did you mean 'kafka'?"),
    ({"kafka": 9092}, "E003", "['kafka']", 'of type int: give "host:port"'),
    ({"kafka": {}}, "E001", "['bootstrap_servers']", "argument of Kafka"),
    ({"kafka": {"bootstrap_servers": "h:1", "orderd": 1}}, "E002", "['orderd']", "'ordered'?"),
    ({"kafka": {"bootstrap_servers": "h:1", "outbox": "ledger"}}, "E004", "['outbox']", "add it"),
    ({"databases": "ledger"}, "E003", "['databases']", "a list of aliases"),
    ({"databases": ["leger"]}, "E004", "['databases']", "did you mean 'ledger'?"),
    ({"databases": {"ledger": True}}, "E003", "['ledger']", "a dict of options"),
    ({"databases": {"ledger": {"pool_size": 0}}}, "E006", "['ledger']", "pool_size"),
    ({"default_database": "lite"}, "E004", "['default_database']", "name a PostgreSQL or MySQL"),
    ({"log": {"databse": "ledger"}}, "E002", "['databse']", "did you mean 'database'?"),
    ({"log": "postgres-ql://log:s3cret-word@db/shop"}, "E006", "", "log"),
    ({"services": {"urls": "http://stock"}}, "E001", "['secret']", "argument of Services"),
    ({"services": {"urls": "http://stock", "secret": "s3cret-word"}}, "E006", "['services']", "16"),
    (
        {"services": {"urls": ["http://stock"], "secret": SECRET, "refusals": [500]}},
        "E006",
        "['services']",
        "500 cannot be a refusal",
    ),
    ({"settings": {"timout": 5}}, "E002", "['timout']", "did you mean 'timeout'?"),
    ({"settings": {"timeout": "5"}}, "E006", "['settings']", "timeout"),
    ({"sagas": {"run": "0"}}, "E003", "['run']", "True or False"),
    ({"sagas": {"formerly": ["store"]}}, "E001", "['cluster']", "the cluster's former name"),
    ({"payload_codec": "orders.codec"}, "E005", "['payload_codec']", "codec"),
]


def test_system_check_names_each_mistake_and_its_fix(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    project.configure(f"DATABASES['ledger'] = {describe_database(CLOSED_DATABASE)}")
    project.configure("DATABASES['lite'] = {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'x'}")
    output = project.execute(f"""
        import json
        from django.conf import settings
        from django.core.checks import run_checks
        from syncpoint.django.project import load_project

        for keys, *_ in {MISTAKES}:
            settings.SYNCPOINT = {{"service": "shop", **keys}}
            load_project.cache_clear()
            print(json.dumps([str(message) for message in run_checks()]))
    """)
    assert "s3cret-word" not in output
    for line, (_, code, key, fix) in zip(output.splitlines(), MISTAKES, strict=True):
        [message] = json.loads(line)
        assert f"{key}: (syncpoint.{code})" in message
        assert fix in message


def test_mistake_stops_commands_and_imports(tmp_path):
    project = AppProject(tmp_path)
    project.install(kafak="host:1")
    project.append("orders/sagas.py", "from syncpoint.django import sagas")
    checked = project.manage("check", code=1)
    assert "did you mean 'kafka'?" in checked
    assert "Traceback" not in checked
    assert "did you mean 'kafka'?" in project.execute("import orders.sagas", code=1)


def test_sqlite_is_reported_without_traceback_if_models_import_an_object(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    project.configure("DATABASES['default']['ENGINE'] = 'django.db.backends.sqlite3'")
    project.append("orders/models.py", "from syncpoint.django import sagas")
    checked = project.manage("check", code=1)
    assert "(syncpoint.E004)" in checked
    assert "Traceback" not in checked


def test_system_check_names_missing_extra(tmp_path):
    project = AppProject(tmp_path)
    project.install(kafka=CLOSED_ADDRESS)
    project.configure("import sys; sys.modules['aiokafka'] = None")
    output = project.manage("check", code=1)
    assert "syncpoint.E005" in output
    assert "[kafka]" in output


def test_system_check_reports_step_without_compensation(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    step = "from syncpoint.django import sagas\n@sagas.step\ndef charge() -> None: pass"
    project.append("orders/sagas.py", step)
    assert "(syncpoint.E007)" in project.manage("check", code=1)


def test_objects_need_the_app_and_their_key(tmp_path):
    project = AppProject(tmp_path)
    program = "from syncpoint.django import *; from syncpoint.django import kafka"
    assert "add 'syncpoint.django' to INSTALLED_APPS" in project.execute(program, code=1)
    project.install()
    assert "set SYNCPOINT['kafka']" in project.execute(program, code=1)


def test_setting_builds_objects_and_ordinary_commands_open_nothing(tmp_path):
    project = AppProject(tmp_path)
    project.install(
        cluster="retail",
        databases={"ledger": {}, "default": {"name": "accounts"}},
        log={"database": "ledger", "schema": "decisions"},
        kafka={"bootstrap_servers": CLOSED_ADDRESS, "name": "events", "outbox": "ledger"},
        services={"urls": [f"http://{CLOSED_ADDRESS}"], "secret": SECRET},
        settings={"timeout": 7},
    )
    project.configure("DATABASES['ledger'] = DATABASES['default'] | {'NAME': 'books'}")
    project.configure("STATIC_ROOT = 'static'")
    project.append("orders/models.py", MODELS)
    project.append("orders/sagas.py", SAGAS)
    project.append("orders/consumers.py", HANDLER)
    project.execute("""
        import threading
        from django.db import connections
        from syncpoint.django import coordinator, databases, kafka, services

        call_command("collectstatic", interactive=False)
        call_command("check", fail_level="ERROR")
        assert all(each.connection is None for each in connections.all())
        assert threading.active_count() == 1 and coordinator.loop is None

        assert coordinator.participants == (*databases.values(), kafka, services)
        names = [each.name for each in coordinator.participants]
        assert names == ["accounts", "shop-ledger", "events", "services"], names
        assert (coordinator.cluster, coordinator.service) == ("retail", "shop")
        assert coordinator.settings.timeout == 7
        assert "dbname=books" in coordinator.log_url and "schema=decisions" in coordinator.log_url
        assert {each.target.database for each in kafka.schemas()} == {"books"}
    """)


def test_discovery_skips_only_modules_of_channels(tmp_path):
    project = AppProject(tmp_path)
    project.install(kafka=CLOSED_ADDRESS)
    project.configure("INSTALLED_APPS += ['chat', 'mixed', 'nested']")
    project.append("chat/consumers.py", "from channels.not_installed import WebsocketConsumer")
    project.append("channels.py", "")
    project.append("mixed/consumers.py", "import channels")
    project.append("mixed/consumers.py", HANDLER)
    project.append("nested/consumers/__init__.py", "import channels")
    project.append("nested/sagas.py", "")
    project.execute("""
        import sys
        assert {"mixed.consumers", "nested.consumers", "nested.sagas"} <= sys.modules.keys()
    """)


@pytest.mark.parametrize(("in_models", "in_sagas"), [("lazy from", "from"), ("from", "lazy from")])
def test_lazy_import_lets_models_and_sagas_import_each_other(tmp_path, in_models, in_sagas):
    project = AppProject(tmp_path)
    project.install()
    models = MODELS.replace("from orders.sagas", f"{in_models} orders.sagas")
    sagas = SAGAS.replace("from orders import models", f"{in_sagas} orders.models import Order")
    project.append("orders/models.py", models)
    project.append("orders/sagas.py", sagas.replace("models.Order", "Order"))
    project.execute("""
        from orders import models

        call_command("check", "--tag", "syncpoint")
        assert models.confirm.name == "confirm"
    """)


@pytest.mark.parametrize("module", ["sagas", "consumers"])
def test_discovery_raises_import_error(tmp_path, module):
    project = AppProject(tmp_path)
    project.install(kafka=CLOSED_ADDRESS)
    project.append(f"orders/{module}.py", "import misspelled")
    assert "No module named 'misspelled'" in project.manage("check", code=1)


def test_only_worker_runs_sagas(stock_server, tmp_path):
    url = new_database(stock_server)
    project = AppProject(tmp_path, url)
    project.install()
    project.append("orders/models.py", MODELS)
    project.append("orders/sagas.py", SAGAS)
    project.execute("""
        from syncpoint.django import coordinator
        from syncpoint.saga.worker.extension import list_sagas_to_run
        from orders.models import Order
        from orders.sagas import confirm

        call_command("migrate", run_syncdb=True)
        confirm.start(Order.objects.create().pk)
        assert not list_sagas_to_run(coordinator)
    """)
    assert query(url, "SELECT status FROM orders_order") == [("new",)]
    project.append("orders/apps.py", OPENING_APP)  # before the discovery, and before the command
    confirmed = "SELECT 1 FROM orders_order WHERE status = 'confirmed'"
    with project.running(sys.executable, "manage.py", "syncpoint", "worker") as worker:
        until_blocking(lambda: worker.poll() is not None or query(url, confirmed))
    assert query(url, confirmed)


def test_command_forwards_arguments_and_exit_code(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    project.append("shop/other.py", "from .settings import *\nSYNCPOINT['log'] = 'memory:'")
    assert "python manage.py syncpoint worker" in project.manage("syncpoint", "worker", "--help")
    assert "--relay" in project.manage("syncpoint", "worker", "--round-interval=1", code=2)
    schema = project.manage("syncpoint", "schema", "--settings", "shop.other", "--role", "a b")
    assert 'TO "a b"' in schema
    assert "syncpoint.log" not in schema


def test_suggested_commands_use_manage_py(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    output = project.manage("syncpoint", "--settings=shop.settings", "members", code=1)
    assert "`python manage.py syncpoint --settings=shop.settings check`" in output
    assert "s3cret-word" not in output
    assert "put `python manage.py` before" in project.run("syncpoint", "members", code=2)


def test_call_command_returns_output_and_leaves_process_unchanged(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    output = project.execute("""
        import io, logging, signal
        from django.core.management import CommandError

        output, errors = io.StringIO(), io.StringIO()
        call_command("syncpoint", "schema", stdout=output, verbosity=0)
        assert "syncpoint_barrier" in output.getvalue()
        try:
            call_command("syncpoint", "show", "--", "--settings", "x", stderr=errors)
        except CommandError as error:
            print(error.returncode, errors.getvalue())
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        assert not logging.root.handlers
    """)
    assert output.startswith("2 ")
    assert "unexpected extra argument" in output


def test_call_command_leaves_open_coordinator_to_its_process(stock_server, tmp_path):
    project = AppProject(tmp_path, new_database(stock_server))
    project.install()
    output = project.execute("""
        from django.core.management import CommandError
        from syncpoint.django import coordinator

        coordinator.blocking.open()
        try:
            call_command("syncpoint", "check")
        except CommandError as error:
            print(error)
        assert coordinator.loop is not None
        coordinator.blocking.close()
        call_command("syncpoint", "list")
        coordinator.blocking.open()
    """)
    assert "`python manage.py syncpoint` as a separate process" in output


def test_worker_omits_relay_on_request(tmp_path):
    project = AppProject(tmp_path)
    project.install(kafka=CLOSED_ADDRESS)
    output = project.manage("syncpoint", "worker", "--no-relay", "--round-interval=1", code=2)
    assert "is an option of the relay" in output
    assert "contradict" in project.manage("syncpoint", "worker", "--no-relay", "--relay", code=2)


def test_plain_command_sets_up_django_for_the_app(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    project.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    output = project.run("syncpoint", "schema", "--app", "syncpoint.django:coordinator")
    assert "syncpoint_saga_outbox" in output
