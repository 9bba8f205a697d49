"""URLs against real servers: passwords, Unix sockets and TLS, with both drivers."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from urllib.parse import quote

import pytest
import trustme
from pymysql import MySQLError
from sqlalchemy import URL

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.url import MySQLURL
from tests.support.servers.mysql import FLAVOR, new_database, new_server

CIPHER = "SHOW SESSION STATUS LIKE 'Ssl_cipher'"


@pytest.fixture(scope="module")
def files():
    with tempfile.TemporaryDirectory() as name:  # short enough for a socket
        directory, authority = Path(name), trustme.CA()
        authority.cert_pem.write_to_path(directory / "ca")
        trustme.CA().cert_pem.write_to_path(directory / "other")
        for owner, subject in (("server", "127.0.0.1"), ("client", "app.example")):
            certificate = authority.issue_cert(subject)
            certificate.cert_chain_pems[0].write_to_path(directory / f"{owner}.crt")
            certificate.private_key_pem.write_to_path(directory / f"{owner}.key")
        yield directory


@pytest.fixture(scope="module")
def database(files):
    names = {"ssl-ca": "ca", "ssl-cert": "server.crt", "ssl-key": "server.key", "socket": "socket"}
    with new_server({option: str(files / name) for option, name in names.items()}) as server:
        yield new_database(server)


def read_ciphers(source) -> list[str]:
    """Return the TLS cipher of an asynchronous and of a synchronous transaction's connection."""
    stock = MySQL("stock", source)
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])

    async def read_async():
        async with coordinator, coordinator.transaction():
            cursor = await (await stock.connection()).cursor()
            await cursor.execute(CIPHER)
            return (await cursor.fetchone())[1]

    first = asyncio.run(read_async())
    with coordinator.blocking, coordinator.blocking.transaction():
        cursor = stock.blocking.connection().cursor()
        cursor.execute(CIPHER)
        return [first, cursor.fetchone()[1]]


def create_user(database, user, password, requirement=""):
    database.query(f"CREATE USER {user} IDENTIFIED BY %s {requirement}", [password])
    database.query(f"GRANT ALL ON {database.name}.* TO {user}")
    database.query(f"/*!80000 GRANT XA_RECOVER_ADMIN ON *.* TO {user} */")


def test_url_password_may_contain_any_character(database):
    server, password = database.server, "p@ss/w:rd?#&% +é€"
    create_user(database, "odd", password)
    text = f" mariadb+mysqldb://odd:{quote(password, safe='')}@{server.address}/{database.name}\n"
    url = URL.create("mysql+pymysql", "odd", password, server.host, server.port, database.name)
    assert read_ciphers(text) == read_ciphers(url) == ["", ""]


def test_url_connects_through_unix_socket(database, files):
    login = f"mysql://app:{database.server.password}@"
    assert read_ciphers(f"{login}/{database.name}?unix_socket={files}/socket") == ["", ""]


@pytest.mark.parametrize("query", ["ssl-mode=REQUIRED", "ssl_ca={}/ca"])
def test_url_enables_tls(database, files, query):
    assert all(read_ciphers(f"{database.url}?{query.format(files)}"))


def test_url_presents_client_certificate(database, files):
    create_user(database, "certified", database.server.password, "REQUIRE X509")
    url = f"{database.server.url(database.name, 'certified')}?ssl_ca={files}/ca"
    assert all(read_ciphers(f"{url}&ssl_cert={files}/client.crt&ssl_key={files}/client.key"))
    with pytest.raises(ConfigurationError, match="is refused by"):
        read_ciphers(url)


@pytest.mark.parametrize(
    ("user", "option", "fix"),
    [
        ("locked", "ACCOUNT LOCK", "ACCOUNT UNLOCK"),
        ("few", "WITH MAX_USER_CONNECTIONS 1", "limits"),
    ],
)
def test_refused_account_is_not_called_unreachable(database, user, option, fix):
    create_user(database, user, database.server.password, option)
    with pytest.raises(TransactionError, match=f"is refused by.*Fix: .*{fix}"):
        read_ciphers(database.server.url(database.name, user))


def assert_refused(url, message):
    with pytest.raises(ConfigurationError, match=message):
        read_ciphers(url)
    with pytest.raises(MySQLError):
        MySQLURL.parse("stock", url).connect_interruptible()


def test_url_verifies_authority_and_host_name(database, files):
    assert_refused(f"{database.url}?ssl_ca={files}/other", "cannot set up TLS.*ssl_ca")
    by_name = f"{database.url.replace('127.0.0.1', 'localhost')}?ssl_ca={files}/ca"
    assert_refused(by_name, "cannot set up TLS.*mismatch")
    assert all(read_ciphers(f"{by_name}&ssl_mode=VERIFY_CA"))


def test_url_with_tls_never_falls_back_to_plaintext():
    with new_server({"tls-version=": ""} if FLAVOR == "mysql" else {"skip-ssl": ""}) as server:
        assert_refused(f"{server.create_database('plain')}?ssl=true", "enable TLS on the server")
