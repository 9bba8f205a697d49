"""Install WildFly from Maven Central once per machine, configured for LRA participants."""

from __future__ import annotations

import os
import shutil
import subprocess
import zipfile
from pathlib import Path

from syncpoint.coordinator.errors import ConfigurationError

VERSION = "39.0.1.Final"
_GET = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy"
_SETUP = """\
embed-server --server-config=standalone-microprofile.xml
/extension=org.wildfly.extension.microprofile.lra-participant:add
/subsystem=microprofile-lra-participant:add(lra-coordinator-url="${coordinator}")
stop-embedded-server
"""


def prepare(directory: Path) -> Path:
    """Install WildFly below the given directory if necessary, and return its home."""
    if shutil.which("mvn") is None or shutil.which("java") is None:
        raise ConfigurationError("the suite needs Java 25 and Maven 3.10 on the PATH")
    home = directory / f"wildfly-{VERSION}"
    participants = home / "participants"
    if participants.exists():
        return home
    directory.mkdir(parents=True, exist_ok=True)
    print(f"Fetching WildFly {VERSION} into {directory}: the first time this takes some minutes")
    artifact = f"org.wildfly:wildfly-dist:{VERSION}:zip"
    command = ["mvn", "-q", "-B", _GET, f"-Dartifact={artifact}", f"-DoutputDirectory={directory}"]
    subprocess.run(command, cwd=directory, check=True)
    archive = directory / f"wildfly-dist-{VERSION}.zip"
    with zipfile.ZipFile(archive) as packed:
        packed.extractall(directory)
    archive.unlink()
    for script in (home / "bin").glob("*.sh"):
        script.chmod(0o755)
    staging = home / "participants.new"
    shutil.copytree(home / "standalone", staging)
    (directory / "setup.cli").write_text(_SETUP)
    subprocess.run(
        [home / "bin/jboss-cli.sh", f"--file={directory / 'setup.cli'}"],
        env={**os.environ, "JAVA_OPTS": f"-Djboss.server.base.dir={staging}"},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    staging.rename(participants)
    return home
