"""Install WildFly from Maven Central once per machine, configured for LRA participants."""

from __future__ import annotations

import os
import shutil
import subprocess
import zipfile
from pathlib import Path

from syncpoint.coordinator.errors import ConfigurationError

VERSION = "39.0.1.Final"
_GET = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy"
_SETUP = """\
embed-server --server-config=standalone-microprofile.xml
/extension=org.wildfly.extension.microprofile.lra-participant:add
/subsystem=microprofile-lra-participant:add(lra-coordinator-url="${coordinator}")
stop-embedded-server
"""


def prepare(folder: Path) -> Path:
    """Install WildFly below the given directory if necessary, and return its home."""
    if shutil.which("mvn") is None or shutil.which("java") is None:
        raise ConfigurationError("the suite needs Java 17 and Maven: install openjdk-17-jdk, maven")
    home = folder / f"wildfly-{VERSION}"
    participants = home / "participants"
    if participants.exists():
        return home
    folder.mkdir(parents=True, exist_ok=True)
    print(f"Fetching WildFly {VERSION} into {folder}: the first time this takes some minutes")
    artifact = f"org.wildfly:wildfly-dist:{VERSION}:zip"
    command = ["mvn", "-q", "-B", _GET, f"-Dartifact={artifact}", f"-DoutputDirectory={folder}"]
    subprocess.run(command, cwd=folder, check=True)
    archive = folder / f"wildfly-dist-{VERSION}.zip"
    with zipfile.ZipFile(archive) as packed:
        packed.extractall(folder)
    archive.unlink()
    for script in (home / "bin").glob("*.sh"):
        script.chmod(0o755)
    staging = home / "participants.new"
    shutil.copytree(home / "standalone", staging)
    (folder / "setup.cli").write_text(_SETUP)
    subprocess.run(
        [home / "bin/jboss-cli.sh", f"--file={folder / 'setup.cli'}"],
        env={**os.environ, "JAVA_OPTS": f"-Djboss.server.base.dir={staging}"},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    staging.rename(participants)
    return home
