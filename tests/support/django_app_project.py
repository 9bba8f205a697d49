"""A project from `startproject` that installs the app `syncpoint.django`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

from psycopg.conninfo import conninfo_to_dict

from tests.support.closed_port import CLOSED_ADDRESS

CLOSED_DATABASE = f"postgresql://shop:s3cret-word@{CLOSED_ADDRESS}/shop"


def describe_database(url: str) -> dict[str, object]:
    """Return the entry of `DATABASES` for a PostgreSQL URL, with `ATOMIC_REQUESTS`."""
    options = conninfo_to_dict(url)
    entry = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
    return entry | {key.upper(): value for key, value in options.items()} | {"ATOMIC_REQUESTS": 1}


class AppProject:
    """The project `shop`, with the empty app `orders`. Its broker is unreachable."""

    def __init__(self, directory: Path, url: str = CLOSED_DATABASE) -> None:
        self.directory = directory
        self.environment = os.environ | {
            "KAFKA_SERVERS": CLOSED_ADDRESS,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
        }
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)
        self.run(sys.executable, "-m", "django", "startproject", "shop", ".")
        self.append("orders/__init__.py", "")
        self.configure(f"""
            import os
            ALLOWED_HOSTS = ["*"]
            INSTALLED_APPS += ["orders"]
            DATABASES = {{"default": {describe_database(url)}}}
        """)

    def install(self, **keys: object) -> None:
        """Add the app, and a setting with these further keys."""
        self.configure('INSTALLED_APPS += ["syncpoint.django"]')
        self.configure(f"SYNCPOINT = { {'service': 'shop', **keys} }")

    def configure(self, code: str) -> None:
        self.append("shop/settings.py", code)

    def append(self, name: str, code: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(f"{dedent(code)}\n")

    def run(self, *command: str, code: int = 0) -> str:
        done = subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def manage(self, *arguments: str, code: int = 0) -> str:
        return self.run(sys.executable, "manage.py", *arguments, code=code)

    def execute(self, program: str, *, code: int = 0) -> str:
        """Run a program in the project, after `django.setup()`."""
        start = (
            "import os, django; os.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'; "
            "django.setup(); from django.core.management import call_command\n"
        )
        return self.run(sys.executable, "-c", start + dedent(program), code=code)

    @contextmanager
    def running(
        self, *command: str, pass_fds: Sequence[int] = ()
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command during the block. It must exit with 0 on SIGTERM."""
        with subprocess.Popen(
            command, cwd=self.directory, env=self.environment, pass_fds=pass_fds
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
        assert process.returncode == 0
