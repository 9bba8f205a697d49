"""A server for one test or module, which may crash, restore or reconfigure it."""

from __future__ import annotations

import atexit
import functools
import shutil
from collections.abc import Mapping
from typing import Any

from syncpoint.participants.postgres.embedded import EmbeddedServer


class PrivateServer(EmbeddedServer):
    """A new server that copies an unused data directory instead of running initdb.

    Private servers of one version have the same system identifier, so Syncpoint takes two of them
    for clones. `fsync` is off unless `settings` enable it.
    """

    def __init__(self, settings: Mapping[str, str] | None = None, **options: Any) -> None:
        super().__init__({"fsync": "off", **(settings or {})}, **options)
        self._template = _create_template(self.major)
        self.password = self._template.password

    def _init_data_directory(self) -> None:
        self._run(str(shutil.which("cp")), "-Rp", str(self._template._data), str(self._data))
        with (self._data / "postgresql.conf").open("a", encoding="utf-8") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in self.settings.items())


@functools.cache
def _create_template(major: int | None) -> EmbeddedServer:
    template = EmbeddedServer(major=major)
    atexit.register(template.close)
    template._create()
    return template
