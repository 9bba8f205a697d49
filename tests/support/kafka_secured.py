"""A broker that also listens with SASL and with TLS, and where rights must be given.

One more listener sends its clients elsewhere, as one does whose advertised address is wrong.

Over plain text everybody may do everything; users who come over SASL may do what they are told.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.embedded.java import find_java
from tests.support.kafka_forms import CREATE_ACLS

PASSWORD = "for-tests"
TOPIC, TRANSACTIONAL_ID = 2, 5
READ, WRITE, DESCRIBE = 3, 4, 8
_PREFIXED, _ALLOW = 4, 3

_LOGIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
_SETTINGS = {
    "auto.create.topics.enable": "true",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "listener.security.protocol.map": (
        "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURED:SASL_PLAINTEXT,TLS:SSL,ASTRAY:PLAINTEXT"
    ),
    "sasl.enabled.mechanisms": "PLAIN",
    "listener.name.secured.plain.sasl.jaas.config": (
        f'{_LOGIN} user_app="{PASSWORD}" user_shop="{PASSWORD}";'
    ),
    "listener.name.secured.plain.connections.max.reauth.ms": "3000",
    "ssl.keystore.type": "PKCS12",
    "ssl.keystore.password": PASSWORD,
    "ssl.key.password": PASSWORD,
}


class Secured:
    """`plain`, `sasl`, `tls` and `astray` are where the broker listens, `certificate` what it
    shows, and `nowhere` the address to which `astray` sends its clients."""

    def __init__(self, brokers: Brokers, ports: list[int], certificate: Path) -> None:
        self.brokers = brokers
        self.plain = brokers.bootstrap_servers
        self.sasl, self.tls, self.astray, self.nowhere = (f"127.0.0.1:{port}" for port in ports)
        self.certificate = certificate


@contextmanager
def secured_broker(folder: Path) -> Iterator[Secured]:
    """`folder` is for the certificate, which is made anew each time."""
    keys, certificate = folder / "keys", folder / "certificate.pem"
    options = ["-alias", "broker", "-keystore", str(keys), "-storepass", PASSWORD]
    _keytool(
        "-genkeypair", *options, "-storetype", "PKCS12", "-keyalg", "EC", "-groupname",
        "secp256r1", "-dname", "CN=a broker of the tests", "-ext", "san=ip:127.0.0.1",
    )  # fmt: skip
    _keytool("-exportcert", "-rfc", *options, "-file", str(certificate))
    with _Brokers(settings={**_SETTINGS, "ssl.keystore.location": str(keys)}) as brokers:
        yield Secured(brokers, brokers.more_ports, certificate)


class _Brokers(Brokers):
    """One broker with three more ports, and one that nobody has."""

    def _configure(self) -> None:
        super()._configure()
        self.more_ports = free_ports(4)
        secured, tls, astray, nowhere = self.more_ports
        properties = self[0]._directory / "properties"
        text = properties.read_text()
        own = next(line for line in text.splitlines() if line.startswith("listeners="))
        more = f"SECURED://127.0.0.1:{secured},TLS://127.0.0.1:{tls},ASTRAY://127.0.0.1"
        advertised = f"advertised.listeners=BROKER://{self[0].address},{more}:{nowhere}\n"
        properties.write_text(text.replace(own, f"{own},{more}:{astray}") + advertised)


async def allow(cluster: KafkaCluster, kind: int, prefix: str, *operations: int) -> None:
    """Give the user `app` these rights on everything of that kind with that prefix.

    `cluster` is one over plain text.
    """
    wanted = [
        (kind, prefix, _PREFIXED, "User:app", "*", operation, _ALLOW) for operation in operations
    ]
    (answer,) = await cluster.request_all_brokers(
        lambda: KafkaRequest("CreateAcls", CREATE_ACLS, wanted)
    )
    assert all(code == 0 for code, _ in answer.results), answer


def _keytool(*arguments: str) -> None:
    program = Path(find_java().program).resolve().parent / "keytool"
    subprocess.run([str(program), *arguments], check=True, capture_output=True)
