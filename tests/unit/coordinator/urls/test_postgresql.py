"""Participants, logs and the configuration file read the same forms of a PostgreSQL address."""

from __future__ import annotations

import json
import random
from urllib.parse import quote

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import PostgresDsn, Secret, SecretStr
from sqlalchemy import URL, make_url

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.urls.postgresql import parse_address
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.leaks import generate_password

CLEAN = "postgresql://app:p%40ss@db:6432/shop"
DRIVER = "postgresql+asyncpg://app:p%40ss@db:6432/shop"
BASE = {"user": "app", "password": "p@ss", "host": "db", "port": "6432", "dbname": "shop"}
TWO_HOSTS = {"host": "a,b", "port": "1,2"}
OPTIONS = {"options": "-c search_path=a"}

FORMS = [
    (CLEAN.replace("postgresql", "postgres"), BASE),
    (f" \t{CLEAN.replace('postgresql', 'PostgreSQL')}\r\n", BASE),
    (DRIVER, BASE),
    (DRIVER.replace("asyncpg", "psycopg_async"), BASE),
    (make_url(DRIVER), BASE),
    (PostgresDsn(DRIVER), BASE),
    (SecretStr(f"{DRIVER}\n"), BASE),
    (Secret[PostgresDsn](PostgresDsn(CLEAN)), BASE),
    (" host = db port=6432\ndbname='shop' user=app password=p@ss\n", BASE),
    (f"{DRIVER}?ssl=require&prepared_statement_cache_size=0", BASE | {"sslmode": "require"}),
    (f"{DRIVER}?ssl=False&timeout=2.5", BASE | {"sslmode": "disable", "connect_timeout": "3"}),
    (f"{CLEAN}?options=-c%20search_path%3Da", BASE | OPTIONS),
    (f"{CLEAN}?options=-c+search_path%3Da", BASE | OPTIONS),
    (f"{DRIVER}?options=-c+search_path=a", BASE | OPTIONS),
    (make_url(CLEAN).update_query_dict(OPTIONS), BASE | OPTIONS),
    (f"{CLEAN}?application_name=a+b", BASE | {"application_name": "a+b"}),
    (f"{DRIVER}?application_name=a+b%2B", BASE | {"application_name": "a b+"}),
    ("postgresql+asyncpg://app:a/b+5%@db", {"password": "a/b+5%", "host": "db"}),
    ("postgresql://db?user=app@corp", {"user": "app@corp", "host": "db"}),
    ("postgresql+psycopg://app@/shop?host=a:1&host=b:2", TWO_HOSTS),
    (make_url("postgresql+psycopg://app@/shop?host=a:1&host=b:2"), TWO_HOSTS),
    ("postgresql+psycopg:///shop?host=a,b&port=1,2", TWO_HOSTS),
    (PostgresDsn("postgresql+asyncpg://app:x@a:1,b:2/shop"), TWO_HOSTS),
    ("postgresql+asyncpg://[::1]:1/shop", {"host": "::1", "port": "1"}),
    ("postgresql+psycopg2:///shop?host=::1", {"host": "::1"}),
    ("postgresql+asyncpg://app@/shop?host=/cloudsql/p:r:i", {"host": "/cloudsql/p:r:i"}),
    ("postgresql+asyncpg://app@srv:p@db/shop", {"user": "app@srv", "password": "p", "host": "db"}),
    (f"{DRIVER}?host=&port=&password=&sslmode=", BASE | {"sslmode": None}),
    ("postgresql+psycopg2://a,b:2/shop", {"host": "a,b", "port": "2"}),
    (URL.create("postgresql", host="a,b", port=2), {"host": "a,b", "port": "2"}),
    (make_url("postgresql:///shop?host=a&host=b"), {"host": "a,b"}),
    ("postgresql:///shop?host=a:1&host=b:2", TWO_HOSTS),
    ("postgresql+psycopg:///shop?host=/run/a:1", {"host": "/run/a:1", "port": None}),
    ("postgresql+psycopg:///shop?host=/a:1&host=/b:2", {"host": "/a,/b", "port": "1,2"}),
    ("postgresql://db/shop?password=5%", {"password": "5%"}),
    ("postgresql://%2Frun%2Fpg/shop", {"host": "/run/pg"}),
    (URL.create("postgresql", host="/run/pg", database="?"), {"host": "/run/pg", "dbname": "?"}),
    ("postgresql+pg8000:///shop?unix_sock=/run/pg/.s.PGSQL.1", {"host": "/run/pg", "port": "1"}),
    ("postgresql://db:${UNSET:-1}/shop?user=app@corp", {"port": "1", "user": "app@corp"}),
    ("${SHOP_URL}", BASE),
    (f"${{UNSET:-{DRIVER}}}", BASE),
    ("${UNSET:-${SHOP_URL:-other}}", BASE),
    ("postgresql://${UNSET:-app}:${SHOP_PASSWORD}@${EMPTY:-db}:${UNSET:-6432}/shop", BASE),
    ("host=db password=${UNSET:-p@ss}", {"password": "p@ss"}),
]  # fmt: skip


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name, value in {"SHOP_URL": DRIVER, "SHOP_PASSWORD": "p@ss", "EMPTY": ""}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("UNSET", raising=False)


def read_parameters(coordinator):
    """Return the connection parameters of the participant and of the log."""
    participant = coordinator.participant("accounts")._factory.dsn.conninfo
    log = open_log(coordinator.log_url)[0].location.conninfo
    return [conninfo_to_dict(participant), conninfo_to_dict(log)]


def from_arguments(source):
    return Coordinator(source, cluster="shop", participants=[PostgreSQL("accounts", source)])


def from_file(directory, text):
    path = directory / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = {json.dumps(text)}\n'
        f'[participants.accounts]\nkind = "postgresql"\nurl = {json.dumps(text)}\n'
    )
    return Coordinator.from_config(path)


@pytest.mark.parametrize(("source", "expected"), FORMS)
def test_address_form_is_accepted_everywhere(source, expected, tmp_path):
    results = read_parameters(from_arguments(source))
    if isinstance(source, str):
        results += read_parameters(from_file(tmp_path, source))
    for parameters in results:
        assert {key: parameters.get(key) for key in expected} == expected


def test_parser_agrees_with_libpq():
    for seed in range(300):
        rng = random.Random(seed)
        value = generate_password(rng)[0]
        escaped = quote(value, safe=rng.choice(["", "+:#$,;[]"]))
        hosts = rng.choice(["", "db", "db:1", ":1", "a,b", "a:1,b", "[::1]:1,b:2", "%2Frun"])
        query = rng.choice(["", "?ssl=true", f"?sslpassword={escaped}", "?host=c&port=3"])
        url = f"postgresql://app:{escaped}@{hosts}{rng.choice(['', '/', '/shop'])}{query}"
        for text in (url, make_conninfo("", host="db", password=value, options=value)):
            assert parse_address(text, subject="it", example="") == conninfo_to_dict(text), text


@pytest.mark.parametrize(
    "text",
    [
        "postgresql:///shop?host=old&host=new",
        "postgresql://db/shop?port=1&port=2",
        "postgresql://a,b:2/shop",
        "postgresql://db/shop?host=",
        "postgresql:///shop?host=/run/pg:1",
        "postgresql:///shop?host=/run/a:1,@b:2",
        "postgresql://db/shop?sslmode=disable&ssl=true&sslmode=verify-full",
        "postgresql://app:a?host=b@db/shop",
        "host=db password=a\N{NO-BREAK SPACE}b",
    ],
)
def test_address_without_driver_keeps_its_libpq_meaning(text):
    assert parse_address(text, subject="it", example="") == conninfo_to_dict(text)


@pytest.mark.parametrize(
    "password", ["a${SHOP_URL}b", "a${UNSET}", "${UNSET:-x}b", "$EMPTY", "a${", "$$"]
)
def test_password_with_variable_syntax_stays_literal_in_arguments(password):
    for source in (
        f"postgresql://app:{password}@${{UNSET:-db}}/shop",
        f"postgresql://db/shop?password={password}",
        f"host=db password='{password}'",
    ):
        for parameters in read_parameters(from_arguments(source)):
            assert (parameters["password"], parameters["host"]) == (password, "db")


@pytest.mark.parametrize(
    "source",
    [
        "postgresql://app:${UNSET}@db/shop",
        "postgresql://db/shop?password=${UNSET}",
        "host=db password='${UNSET}'",
    ],
)
def test_unset_password_variable_raises_in_arguments(source):
    with pytest.raises(ConfigurationError, match=r"no variable UNSET: set it, or .* %24"):
        PostgreSQL("accounts", source)
    with pytest.raises(ConfigurationError, match="no variable UNSET"):
        Coordinator(source, cluster="shop")


def test_variable_values_and_secret_files_are_not_expanded_again(tmp_path, monkeypatch):
    url = "postgresql://app:${SHOP_PASSWORD}@db/shop"
    monkeypatch.setenv("SHOP_URL", url)
    (tmp_path / "url").write_text(url)
    for coordinator in (
        from_arguments("${SHOP_URL}"),
        from_file(tmp_path, "${SHOP_URL}"),
        from_file(tmp_path, "file:url"),
    ):
        assert {item["password"] for item in read_parameters(coordinator)} == {"${SHOP_PASSWORD}"}


def test_unset_variable_is_named():
    with pytest.raises(ConfigurationError, match=r"'accounts': .* no variable UNSET"):
        PostgreSQL("accounts", "postgresql://db/${UNSET}")
    with pytest.raises(ConfigurationError, match=r"log's URL: .* no variable UNSET"):
        Coordinator("${UNSET}", cluster="shop")


def test_unknown_option_gets_suggestion():
    with pytest.raises(ConfigurationError, match="'sslmood': write 'sslmode'"):
        PostgreSQL("accounts", f"{CLEAN}?sslmood=require")


def test_log_options_work_in_every_form():
    for source in (f"{DRIVER}?schema=mine&failover=lossless", "schema=mine failover=lossless"):
        location = open_log(source)[0].location
        assert (location.schema, location.lossless) == ("mine", True)


def test_paxos_log_takes_driver_options():
    url = "PAXOS+asyncpg://log:${SHOP_PASSWORD}@/shop?host=a:1&host=b:2&host=c:3&ssl=require\n"
    location = open_log(Coordinator(url, cluster="shop").log_url)[0].location
    assert str(location) == "paxos://a:1,b:2,c:3/shop"
    last = conninfo_to_dict(location.databases[2].conninfo)
    assert (last["password"], last["sslmode"]) == ("p@ss", "require")


def test_trailing_whitespace_is_kept_where_a_log_may_be_stored_under_it(tmp_path):
    url = f"sqlite:///{tmp_path}/log.db\n"
    assert open_log(url)[0].path.name == "log.db"
    (tmp_path / "log.db\n").touch()
    assert open_log(url)[0].path.name == "log.db\n"
    assert open_log("etcd://a/shop\n")[0].location.prefix == "shop\n"


def test_relative_sqlite_url_in_file_is_resolved_in_every_form(tmp_path):
    path = tmp_path / "syncpoint.toml"
    path.write_text('cluster = "shop"\nlog = " SQLite+aiosqlite:///${UNSET:-log}.db\\n"')
    assert Coordinator.from_config(path).log_url == f"sqlite:///{tmp_path}/log.db"


def test_participant_is_looked_up_by_name(tmp_path):
    coordinator = from_file(tmp_path, CLEAN)
    assert coordinator.participants == (coordinator.participant("accounts", PostgreSQL),)
    with pytest.raises(ConfigurationError, match="'acounts': the coordinator has 'accounts'"):
        coordinator.participant("acounts")
    with pytest.raises(ConfigurationError, match="is a PostgreSQL, not a Coordinator"):
        coordinator.participant("accounts", Coordinator)
