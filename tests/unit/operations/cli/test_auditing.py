"""Commands that change state check the caller's role and appear in the shared audit log."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
import typer
from typer.core import TyperGroup

from docgen.cli import walk
from syncpoint._operations.cli import app, main
from syncpoint._operations.server.access.authenticator import AuthenticatedClient
from syncpoint._operations.server.access.sessions import User
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.endpoints import ACTION_ENDPOINTS
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogFull
from syncpoint.coordinator.log.sqlite import SQLiteLog
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.operations.server_app import ServerHarness

UNKNOWN = "0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11"
READ_ONLY = {
    "due", "consumers list", "consumers show", "consumers dead-letters", "consumers errors",
    "list", "show", "find", "members", "check", "log backup", "outbox status", "locks list",
    "sagas list", "sagas show", "sagas export", "sagas replay", "schedules list",
    "token list", "audit list", "audit verify", "backup dump", "backup restore-point",
}  # fmt: skip
SERVICES = {"serve", "worker", "outbox relay", "dev", "demo", "bench"}
TABLE_SETUP = {"schema", "log create", "outbox create", "barrier create", "locks create"}
NOT_AUDITED = READ_ONLY | SERVICES | TABLE_SETUP
WITH_OWN_TEST = {
    "log copy", "log restore", "log restored", "log shorten-retention",
    "token create", "token revoke",
}  # fmt: skip
ARGUMENTS = {
    "recover": [],
    "drain": ["--timeout", "5"],
    "resolve": [UNKNOWN, "abort", "--reason", "why"],
    "forget": [UNKNOWN, "--reason", "why"],
    "consumers retry": ["billing", "--all", "--reason", "why"],
    "consumers discard": ["billing", "7", "--reason", "why"],
    "sagas skip": ["order-1", "charge", "--reason", "why"],
    "sagas send": ["order-1", "paid", "a secret payload"],
    "sagas start": ["place_order", '{"card": "a secret payload"}'],
    "sagas succeed": ["order-1", "--result", '"a secret payload"', "--reason", "why"],
}


COMMANDS = {
    path.strip(): getattr(command.callback, "audited", None)
    for path, command in walk(typer.main.get_command(app), "")
    if not isinstance(command, TyperGroup)
}
ACTIONS = sorted(name for name, spec in COMMANDS.items() if spec and name not in WITH_OWN_TEST)


class Machine:
    """A directory with its own configuration and state directory, on a shared log."""

    def __init__(self, directory: Path, log: str, capsys: pytest.CaptureFixture[str]) -> None:
        directory.mkdir()
        self.log, self.config, self._capsys = log, directory / "syncpoint.toml", capsys
        self.config.write_text(f'cluster = "shop"\nlog = "{log}"\n[serve]\nfolder = "state"\n')
        self.output = self.errors = ""

    def run(self, *arguments: str) -> int:
        code = main([*arguments, "--config", str(self.config)])
        self.output, self.errors = self._capsys.readouterr()
        return code

    def act(self, command: str, *more: str) -> int:
        arguments = ARGUMENTS.get(command, ["order-1", "--reason", "why"])
        return self.run(*command.split(), *arguments, *more)

    def token(self, name: str, role: Role) -> str:
        assert self.run("token", "create", name, "--role", role) == 0, self.errors
        return self.output.strip()

    def audit(self) -> list[dict]:
        assert self.run("audit", "list", "--json") == 0
        return json.loads(self.output)


@pytest.fixture
def laptop(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Machine:
    url = f"sqlite:///{tmp_path}/log.db"
    with Coordinator(url, cluster="shop").blocking:
        return Machine(tmp_path / "laptop", url, capsys)


def test_every_command_is_audited_or_known_to_need_none() -> None:
    assert {name for name, spec in COMMANDS.items() if spec is None} <= NOT_AUDITED


def test_commands_need_the_same_roles_as_the_api() -> None:
    roles = {endpoint.name: endpoint.role for endpoint in ACTION_ENDPOINTS}
    only_in_cli = WITH_OWN_TEST | {"recover", "drain"}
    only_in_cli |= {"consumers remove"}
    for name, spec in COMMANDS.items():
        assert not spec or name in only_in_cli or roles[spec.name] == spec.role, name


@pytest.mark.parametrize("command", ACTIONS)
def test_command_on_another_machine_appears_in_dashboard(
    command: str, laptop: Machine, tmp_path: Path
) -> None:
    code = laptop.act(command)

    async def read_daemon() -> tuple[list[dict], str]:
        async with Coordinator(laptop.log, cluster="shop") as coordinator:
            server = ServerHarness(tmp_path, coordinator)
            async with server.client(server.token(Role.READER)) as client:
                entries = (await client.get("/api/v1/audit")).json()["entries"]
                return entries, (await client.get("/audit")).text

    entries, page = asyncio.run(read_daemon())
    outcome, announcement = (row for row in entries if row["action"] == COMMANDS[command].name)
    assert announcement["reason"] == (
        "" if command in ("recover", "drain", "sagas send", "sagas start") else "why"
    )
    assert (
        announcement["source"] == f"CLI of {announcement['by']}" and announcement["source"] in page
    )
    assert outcome["of"] == announcement["number"]
    done = "saga " if command == "sagas start" else "done"
    assert outcome["outcome"].startswith("refused" if code else done)
    assert "secret payload" not in page
    assert not (laptop.config.parent / "state").exists()


@pytest.mark.parametrize("command", ACTIONS)
def test_command_refuses_token_with_lower_role(command: str, laptop: Machine) -> None:
    assert laptop.act(command, "--token", laptop.token("rita", Role.READER)) == 2
    assert f"needs the role {COMMANDS[command].role}, and rita has reader" in laptop.errors
    assert {row["action"] for row in laptop.audit()} == {"create token"}


@pytest.mark.parametrize("command", ["resolve", "recover"])
def test_dry_run_is_not_audited(command: str, laptop: Machine) -> None:
    assert laptop.act(command, "--dry-run") in (0, 4)
    assert laptop.audit() == []


def test_token_names_the_operator(laptop: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    token = laptop.token("ann", Role.RESOLVER)
    monkeypatch.setenv("SYNCPOINT_CLI_TOKEN", f"{token}\n")
    assert laptop.act("forget") == 5
    newest = laptop.audit()[0]
    assert (newest["by"], newest["role"], newest["way"]) == ("ann", "resolver", "token")
    assert laptop.run("token", "revoke", "ann") == 2 and "role admin" in laptop.errors
    assert laptop.act("forget", "--token", token[:-1] + "x") == 2
    assert "is wrong" in laptop.errors and token[-20:-1] not in laptop.errors


def test_required_token_allows_only_creating_the_first_admin(laptop: Machine) -> None:
    laptop.config.write_text(laptop.config.read_text() + "require_cli_token = true\n")
    assert laptop.act("forget") == 2 and "require_cli_token" in laptop.errors
    token = laptop.token("root", Role.ADMIN)
    assert laptop.run("token", "create", "eve", "--role", "admin") == 2
    assert laptop.act("forget", "--token", token) == 5
    assert laptop.run("list") == 0


def test_unrecordable_command_is_refused_except_recovery(
    laptop: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*arguments: object) -> None:
        raise LogFull("the log is full")

    monkeypatch.setattr(SQLiteLog, "name_attempt", refuse)
    assert laptop.act("forget") == 1 and "the log is full" in laptop.errors
    assert laptop.act("recover") == 0 and "missing from the audit log" in laptop.errors


def test_shorten_retention_is_audited(laptop: Machine) -> None:
    assert laptop.run("log", "shorten-retention") == 0
    done = [row["action"] for row in laptop.audit() if row["outcome"] == "done"]
    assert done == ["shorten-retention"]


def test_restore_and_copy_are_audited_in_the_resulting_log(
    laptop: Machine, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup, moved = str(tmp_path / "backup.db"), f"sqlite:///{tmp_path}/moved.db"
    assert laptop.run("log", "backup", backup) == 0
    assert laptop.run("log", "restore", backup, "--force") == 0
    assert laptop.run("log", "restored", "--clock-was-ahead") == 0
    assert main(["log", "copy", laptop.log, moved]) == 0
    capsys.readouterr()
    other = Machine(tmp_path / "other", moved, capsys)
    actions = [row["action"] for row in other.audit() if row["outcome"] == "done"]
    assert actions == ["copy-log", "mark-log-restored", "restore-log"]
    assert other.run("audit", "verify") == 0


def test_token_commands_are_audited_for_other_machines(
    laptop: Machine, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    laptop.token("ann", Role.READER)
    assert laptop.run("token", "revoke", "ann") == 0
    rows = Machine(tmp_path / "other", laptop.log, capsys).audit()
    assert [row["action"] for row in rows] == ["revoke token"] * 2 + ["create token"] * 2


def test_commands_ignore_the_variable_of_api_clients(
    laptop: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SYNCPOINT_TOKEN", laptop.token("prometheus", Role.READER))
    assert laptop.act("recover") == 0
    assert laptop.run("token", "revoke", "prometheus") == 0


def test_revoke_accepts_a_whole_token_without_recording_it(laptop: Machine) -> None:
    token = laptop.token("ann", Role.ADMIN)
    assert laptop.run("token", "revoke", token) == 0 and "of ann" in laptop.output
    assert laptop.run("token", "revoke", token) == 2 and token[-64:] not in laptop.errors
    assert laptop.audit() and token[-64:] not in laptop.output


def test_audit_lines_mask_pasted_tokens(laptop: Machine) -> None:
    token = laptop.token("ann", Role.ADMIN)
    assert laptop.run("token", "create", token, "--role", "reader") == 2
    assert laptop.run("forget", UNKNOWN, "--reason", f"used {token} by mistake") == 5
    assert laptop.audit()[1]["reason"] == f"used {token[:-64]}*** by mistake"
    assert token[-64:] not in laptop.output


def test_unusable_audit_file_leaves_recording_to_the_log(laptop: Machine) -> None:
    file = laptop.config.parent / "state/audit.jsonl"
    file.mkdir(parents=True)
    assert laptop.act("forget") == 5
    file.rmdir()
    assert [row["reason"] for row in laptop.audit()] == ["", "why"]


@pytest.mark.parametrize("reference", ["${DAEMON_ONLY}", "file:daemon-only"])
def test_daemon_secrets_are_needed_only_where_used(laptop: Machine, reference: str) -> None:
    token = laptop.token("root", Role.ADMIN)
    tables = f"""
        require_cli_token = true
        shared_secret = "{reference}"
        [serve.oidc]
        issuer = "http://{CLOSED_ADDRESS}"
        client_id = "syncpoint"
        client_secret = "{reference}"
        redirect_url = "http://127.0.0.1/login/oidc/callback"
        roles.reader = ["developers"]
    """
    laptop.config.write_text(laptop.config.read_text() + tables)
    assert Coordinator.from_config(laptop.config).cluster == "shop"
    assert laptop.run("recover") == 2 and "require_cli_token" in laptop.errors
    for command in ("sagas list", "token list", "audit verify", f"recover --token {token}"):
        assert laptop.run(*command.split()) == 0, laptop.errors
    laptop.run("check", "--json")
    levels = {x["subject"]: x["level"] for x in json.loads(laptop.output)["daemon"]["findings"]}
    assert levels["shared_secret"] == levels["oidc.client_secret"] == "note"
    for command in ("serve --port 0", f"token create ann --role reader --token {token}"):
        assert laptop.run(*command.split()) == 2 and "serve.shared_secret" in laptop.errors
    assert laptop.run("token", "revoke", "root", "--token", token) == 0


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (("operator", "--no-start"), "cannot be limited"),
        (("app", "--may-start", ""), "is empty"),
        (("app", "--may-start", "x" * 1_000), "exceed"),
        (("app", "--may-start", "order", "--no-start"), "contradicts"),
    ],
)
def test_invalid_start_limit_creates_no_token(laptop: Machine, options, problem: str) -> None:
    assert laptop.run("token", "create", "web", "--role", *options) == 2
    assert problem in laptop.errors
    assert laptop.run("token", "list", "--json") == 0 and json.loads(laptop.output) == []


def test_check_lists_unlimited_app_tokens(laptop: Machine) -> None:
    id = laptop.token("legacy", Role.APP).split("_")[1]
    laptop.token("rita", Role.READER)
    assert laptop.run("token", "create", "web", "--role", "app", "--no-start") == 0
    laptop.run("check", "--json")
    (finding,) = json.loads(laptop.output)["daemon"]["findings"]
    assert finding["message"].endswith(f"any saga: legacy ({id})")


def test_ending_sessions_warns_of_unknown_user(laptop: Machine) -> None:
    ann = AuthenticatedClient(User("u-1", "oidc:ann@example.com", Role.ADMIN, []), None)
    directory = StateDirectory(laptop.config.parent / "state")
    directory.revoke_token(ann.to_principal("dashboard"), "old")
    for user in ("oidc:Ann@example.com", "oidc:u-1"):
        assert laptop.run("token", "revoke", user) == 0
        assert "spelling" not in laptop.errors
    assert laptop.run("token", "revoke", "oidc:U-1") == 0
    assert "spelling" in laptop.errors
    assert laptop.run("token", "revoke", "oidc:anne@example.com") == 0
    assert "did you mean oidc:ann@example.com?" in laptop.errors
