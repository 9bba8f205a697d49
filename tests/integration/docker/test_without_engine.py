"""The images' contents and commands, tested without a container engine.

The tests apply `.dockerignore`, and run each Dockerfile's `pip install` in a new environment. They
then run the image's default command, and the commands and health checks of the daemons and
services, on loopback with real servers. They do not prove that:

- an engine accepts the files, or that the images they name exist;
- `apt-get` succeeds: the tests substitute their own `pg_dump` of the same major version, and the
  machine's `openssl`;
- the image's Python and the newest dependencies work: the tests use their own Python and
  `constraints.txt`;
- users, file permissions, volumes, host names, published ports and the start order work;
- the containers of PostgreSQL, etcd, Kafka, Prometheus and Grafana start: of their settings, the
  tests apply only PostgreSQL's server settings and initial SQL.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest
import trustme
import yaml

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import NEWEST_MAJOR, EmbeddedServer
from tests.integration.docker.partial_transfer import (
    balances,
    create_accounts,
    leave_partial_transfer,
    prepared,
    write_config,
)
from tests.integration.docker.without_engine import Container, Image
from tests.support.servers.etcd import new_prefix
from tests.support.servers.mysql import MySQLDatabase
from tests.support.servers.postgres import query
from tests.support.tools import ROOT
from tests.support.waiting import until_blocking

pytestmark = pytest.mark.timeout(900)  # the first test also installs both images

DOCKER = ROOT / "docker"
FILES = ("compose.yaml", "services.yaml")
CONFIG = "/etc/syncpoint/syncpoint.toml"
TLS_PROXY = "behind_tls_proxy = true\n"
SQLITE_LOG = 'cluster = "shop"\nlog = "sqlite:///${STATE}/log.db"\n'


def read_compose(file: str) -> dict[str, Any]:
    """Parse a Compose file, with the default value of each variable."""
    return yaml.safe_load(re.sub(r"\$\{\w+:-(\w*)\}", r"\1", (DOCKER / file).read_text()))


def built_services(file: str) -> dict[str, Any]:
    services = read_compose(file)["services"]
    return {name: service for name, service in services.items() if "build" in service}


def build_image(file: str, directory: Path) -> Image:
    build, *others = (service["build"] for service in built_services(file).values())
    assert all(other == build for other in others)
    context = (DOCKER / build["context"]).resolve()
    dockerfile = build.get("dockerfile_inline") or (context / build["dockerfile"]).read_text()
    return Image(directory, context, dockerfile)


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Image]:
    directories = [tmp_path_factory.mktemp("image") for _ in FILES]
    with ThreadPoolExecutor() as threads:
        return dict(zip(FILES, threads.map(build_image, FILES, directories), strict=True))


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def start_databases(file: str, cleanup: ExitStack) -> dict[str, str]:
    """Start PostgreSQL with each service's settings and initial SQL, and return the URLs."""
    compose = read_compose(file)
    urls = {}
    for name in ("accounts", "ledger"):
        service = compose["services"][name]
        settings = dict(option.split("=") for option in service["command"][2::2])
        if path := settings.pop("config_file", None):
            (mount,) = (volume for volume in service["volumes"] if f":{path}:" in volume)
            text = (DOCKER / mount.partition(":")[0]).read_text()
            settings.update(re.findall(r"^(\w+) = (.*)", text, re.MULTILINE))
            assert settings.pop("listen_addresses") == "'*'"
        server = cleanup.enter_context(EmbeddedServer(settings))
        urls[name] = server.create_database(service["environment"]["POSTGRES_DB"])
        for config in service.get("configs", ()):
            query(urls[name], compose["configs"][config["source"]]["content"])
    return urls


def replace_addresses(text: str, addresses: Mapping[str, str]) -> str:
    """Replace the addresses in Compose's network with those of the test's servers."""
    text = re.sub(r"postgresql://app:\S+@(\w+)/\1", lambda match: addresses[match[1]], text)
    return re.sub(r'\b(etcd|kafka):[^"\s]+', lambda match: addresses[match[1]], text)


def start_services(
    file: str, image: Image, addresses: Mapping[str, str], directory: Path, cleanup: ExitStack
) -> list[Container]:
    """Start all services of the image at once, and wait for their health checks."""
    started = []
    for name, service in built_services(file).items():
        (mapping,) = service["ports"]
        port = int(mapping.rpartition(":")[2])
        variables = service["environment"].items()
        environment = {key: replace_addresses(value, addresses) for key, value in variables}
        container = Container(image, directory / name, port, environment)
        cleanup.callback(container.kill)
        for volume in service.get("volumes", ()):
            source, target, *_ = volume.split(":")
            if source.startswith("."):
                text = (DOCKER / source).read_text()
                container.mount_file(target, replace_addresses(text, addresses))
            else:
                container.mount_volume(target, directory / source)
        container.start([*service.get("entrypoint", image.entrypoint), *service["command"]])
        started.append((container, port, service["healthcheck"]["test"][1:]))
    for container, port, healthcheck in started:
        container.wait_until_healthy(healthcheck)
        assert container.requested_address == f"0.0.0.0:{port}"
    return [container for container, _, _ in started]


def create_daemon(
    images: Mapping[str, Image], directory: Path, config: str, **environment: str
) -> Container:
    environment["STATE"] = str(directory)
    container = Container(images["compose.yaml"], directory, 7979, environment)
    container.mount_file(CONFIG, SQLITE_LOG + config)
    return container


def start_default_command(container: Container, cleanup: ExitStack) -> None:
    cleanup.callback(container.kill)
    container.start([*container.image.entrypoint, *container.image.command])
    container.wait_until_healthy(container.image.healthcheck)


def request(
    container: Container, method: str, scheme: str, path: str, **options: Any
) -> httpx.Response:
    url = f"{scheme}://127.0.0.1:{container.published_port}{path}"
    return httpx.request(method, url, timeout=None, trust_env=False, **options).raise_for_status()


@pytest.mark.parametrize("file", FILES)
def test_compose_builds_each_tag_once(file: str) -> None:
    tags = [service.get("image", name) for name, service in built_services(file).items()]
    assert len(set(tags)) == len(tags) > 1


def test_pg_dump_is_as_new_as_every_server() -> None:
    client = re.search(r"postgresql-client-(\d+)", (DOCKER / "Dockerfile").read_text())
    text = "".join((DOCKER / file).read_text() for file in FILES)
    servers = map(int, re.findall(r"image: postgres:(\d+)", text))
    assert client and int(client[1]) >= max(NEWEST_MAJOR, *servers)


@pytest.mark.long
def test_services_share_decision_log(
    images: dict[str, Image], tmp_path: Path, cleanup: ExitStack
) -> None:
    def transfer(container: Container, key: str) -> object:
        order = {"source": "alice", "target": "bob", "amount": 30}
        headers = {"Idempotency-Key": key}
        return request(container, "POST", "http", "/transfers", json=order, headers=headers).json()

    file = "services.yaml"
    urls = start_databases(file, cleanup)
    first, second = start_services(file, images[file], urls, tmp_path, cleanup)
    assert transfer(first, "a") == {"balance": 70}
    assert transfer(second, "a") == {"balance": 70}
    first.kill()
    assert transfer(second, "b") == {"balance": 40}


def test_coordinators_share_tokens_and_recover_killed_service(
    images: dict[str, Image],
    etcd: EmbeddedEtcd,
    broker: Brokers,
    tmp_path: Path,
    cleanup: ExitStack,
) -> None:
    file = "compose.yaml"
    urls = start_databases(file, cleanup)
    log = etcd.url(new_prefix())
    addresses = {**urls, "etcd": log, "kafka": broker.bootstrap_servers}
    coordinators = start_services(file, images[file], addresses, tmp_path, cleanup)
    token = coordinators[0].run("syncpoint", "token", "create", "ann", "--role", "admin")
    headers = {"Authorization": f"Bearer {token.strip()}"}
    for container in coordinators:
        request(container, "GET", "https", "/api/v1/transactions", headers=headers, verify=False)
    create_accounts(urls)
    leave_partial_transfer(write_config(tmp_path / "service.toml", log, "shop", urls), 30)
    until_blocking(lambda: balances(urls) == [70, 130] and not prepared(urls))
    assert [container.stop() for container in coordinators] == [0, 0, 0]


@pytest.mark.parametrize(
    ("settings", "environment", "host"),
    [
        pytest.param("", {}, "127.0.0.1", id="no TLS"),
        pytest.param(TLS_PROXY, {}, "0.0.0.0", id="proxy"),
        pytest.param(TLS_PROXY + 'host = "127.0.0.1"', {}, "127.0.0.1", id="configured host"),
        pytest.param(TLS_PROXY, {"HOSTNAME": "laptop"}, "127.0.0.1", id="host network"),
        pytest.param(TLS_PROXY + "open_lra = true", {}, "127.0.0.1", id="open endpoint"),
    ],
)
def test_default_command_listens(
    settings: str,
    environment: dict[str, str],
    host: str,
    images: dict[str, Image],
    tmp_path: Path,
    cleanup: ExitStack,
) -> None:
    container = create_daemon(images, tmp_path, f"[serve]\n{settings}", **environment)
    start_default_command(container, cleanup)
    assert container.requested_address == f"{host}:7979"
    assert request(container, "GET", "http", "/readyz").json()["ready"]
    assert container.stop() == 0
    assert container.execute(*container.image.healthcheck).returncode == 1


def test_default_command_uses_configured_certificate(
    images: dict[str, Image], tmp_path: Path, cleanup: ExitStack
) -> None:
    authority = trustme.CA()
    pem = authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    context = ssl.create_default_context()
    authority.configure_trust(context)
    path = "/etc/syncpoint/tls.pem"
    container = create_daemon(images, tmp_path, f'[serve]\ncertificate = "{path}"\nkey = "{path}"')
    container.mount_file(path, pem.bytes().decode())
    start_default_command(container, cleanup)
    assert container.requested_address == "0.0.0.0:7979"
    assert request(container, "GET", "https", "/readyz", verify=context).json()["ready"]


def test_default_command_reports_invalid_file(images: dict[str, Image], tmp_path: Path) -> None:
    container = create_daemon(images, tmp_path, "[serve")
    result = container.execute(*container.image.entrypoint, *container.image.command)
    assert result.returncode == 2
    assert "syncpoint.toml" in result.stderr and "Traceback" not in result.stderr


def test_daemon_image_connects_to_mysql(
    images: dict[str, Image], mysql_database: MySQLDatabase, tmp_path: Path, cleanup: ExitStack
) -> None:
    config = f'[participants.stock]\nkind = "mysql"\nurl = "{mysql_database.url}"'
    container = create_daemon(images, tmp_path, config)
    start_default_command(container, cleanup)
    assert "Nothing is in doubt" in container.run(*container.image.entrypoint, "recover")


def test_daemon_image_dumps_database(
    images: dict[str, Image], database: str, tmp_path: Path, cleanup: ExitStack
) -> None:
    config = f'[participants.accounts]\nkind = "postgresql"\nurl = "{database}"'
    container = create_daemon(images, tmp_path, config)
    start_default_command(container, cleanup)
    container.run(*container.image.entrypoint, "backup", "dump", "monday")
    assert (tmp_path / "var/lib/syncpoint/monday/manifest.json").is_file()
