"""Imports and commands in a process that lacks optional packages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from syncpoint import Coordinator


def test_core_imports_no_driver_to_read_a_url():
    program = (
        "import sys, syncpoint; syncpoint.Coordinator(' ${UNSET:-memory:}', cluster='shop'); "
        "assert not {'psycopg', 'sqlalchemy', 'pydantic'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_help_imports_commands_on_demand_and_needs_no_extra() -> None:
    script = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[1:]))
from syncpoint._operations.cli import catalog, main
assert main(["--help"]) == main(["--version"]) == 0
assert [name for name in sys.modules if "_operations.cli." in name] == [catalog.__name__]
for name in catalog.COMMANDS | catalog.GROUPS:
    assert main([name, "--help"]) == 0, name
"""
    drivers = ["psycopg", "sqlalchemy", "aiokafka", "aiomysql", "grpc", "httpx"]
    server = ["itsdangerous", "jinja2", "prometheus_client", "starlette", "uvicorn"]
    subprocess.run([sys.executable, "-c", script, *drivers, *server], check=True)


def test_token_and_audit_commands_need_no_extra(tmp_path: Path) -> None:
    config, log = tmp_path / "syncpoint.toml", f"sqlite:///{tmp_path}/log.db"
    with Coordinator(log, cluster="shop").blocking:
        config.write_text(f'cluster = "shop"\nlog = "{log}"\n[serve]\nfolder = "state"\n')
    script = """
import sys
sys.modules.update(dict.fromkeys(["itsdangerous", "jinja2", "starlette", "httpx", "uvicorn"]))
from syncpoint._operations.cli import main
for command in sys.argv[1:]:
    assert main(command.split()) == 0, command
"""
    commands = "token create ann --role admin", "token revoke ann", "recover", "audit verify"
    environment = os.environ | {"SYNCPOINT_CONFIG": str(config)}
    subprocess.run([sys.executable, "-c", script, *commands], env=environment, check=True)


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        'cluster = "shop"\nlog = "memory:"\n'
        '[participants.stock]\nkind = "mysql"\nurl = "mysql://app:hunter2@db3.invalid/stock"\n'
    )
    return path


def run_without(module, config, *commands):
    """Run commands in a process in which `module` cannot be imported."""
    code = (
        f"import sys; sys.modules[{module!r}] = None\n"
        "from syncpoint._operations.cli import main\n"
        f"for command in {commands!r}: main([*command.split(), '--config', {str(config)!r}])"
    )
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)


def test_missing_mysql_extra_names_the_install_command(config):
    errors = run_without("aiomysql", config, "schema").stderr
    assert "pip install" in errors and "[mysql]" in errors and errors.count("\n") == 1


def test_mysql_commands_need_no_postgres_extra(config):
    result = run_without("psycopg", config, "schema", "barrier create stock", "locks create stock")
    assert "syncpoint_marker" in result.stdout and result.stderr.count("is a MySQL") == 2


def test_log_commands_on_a_file_need_no_postgres_extra(config, tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    with Coordinator(log, cluster="shop").blocking:
        config.write_text(f'cluster = "shop"\nlog = "{log}"\n')
    backup = tmp_path / "backup.db"
    commands = "log create", f"log backup {backup}", f"log restore {backup} --force"
    output = run_without("psycopg", config, *commands).stdout
    assert "needs no tables" in output and "Backed up" in output and "Restored" in output


def test_outbox_create_checks_its_participant_before_importing_kafka(config):
    assert "has no outbox" in run_without("aiokafka", config, "outbox create stock").stderr
