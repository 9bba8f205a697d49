"""Brokers of each tested Kafka version. `SYNCPOINT_TEST_KAFKA` selects the default, such as 3.9.

`kafka_jars/` pins the jars of the older releases. Each file lists what `mvn dependency:list`
reports for `org.apache.kafka:kafka_2.13`, without Netty, which only ZooKeeper uses, and with
`slf4j-simple`, without which a broker logs nothing.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from syncpoint.participants.kafka.embedded import Brokers, _run_once, java

LATEST = java.VERSION.rpartition(".")[0]
OLDER_RELEASES = {"3.9": "3.9.1", "3.6": "3.6.2"}
VERSIONS = (LATEST, *OLDER_RELEASES)
VERSION = os.environ.get("SYNCPOINT_TEST_KAFKA") or LATEST
MODE = "prepared" if VERSION == LATEST else "last_resource"
"""The mode for tests that hold in both. Mode `prepared` needs Kafka 4.1."""

_MANIFESTS = Path(__file__).with_name("kafka_jars")
_LOG_LEVEL = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"


class VersionedBrokers(Brokers):
    """`Brokers` that run one of `VERSIONS`."""

    def __init__(
        self,
        count: int = 1,
        settings: Mapping[str, str] | None = None,
        *,
        version: str = VERSION,
        java_options: Sequence[str] = (),
    ) -> None:
        if version not in VERSIONS:
            raise ValueError(f"the tests have no Kafka {version}: use one of {', '.join(VERSIONS)}")
        super().__init__(count, settings, java_options=java_options)
        self.version = version

    def prepare(self) -> None:
        if self.version == LATEST:
            super().prepare()
        elif self._java is None:
            self._java = (*java.java_command(_run_once, class_path(self.version)), _LOG_LEVEL)


def class_path(version: str) -> str:
    """Return the class path of an older version, downloading its jars if necessary."""
    release = OLDER_RELEASES[version]
    return java._cached_class_path(release, java.required_jars(_MANIFESTS / f"{release}.txt"))
