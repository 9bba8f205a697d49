"""The settings page lists every setting with the default that the code has."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from typing import Any

import pytest

from docgen import settings
from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.config import ServerConfig
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.participants.kafka import config
from syncpoint.postgres import PostgreSQL

PAGE = settings.render()
SECTION = re.compile(r"^## `(\w+|\[serve\])`.*?\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
ROW = re.compile(r"^\| (`\w+`(?:, `\w+`)*) \|([^|]*)\|", re.MULTILINE)
NO_DEFAULT = (None, inspect.Parameter.empty, "", ())


def _defaults(function: Any) -> dict[str, Any]:
    """Return the default of every argument except `self` and a participant's name."""
    parameters = inspect.signature(function).parameters.values()
    named = (
        parameter for parameter in parameters if parameter.kind is not inspect.Parameter.VAR_KEYWORD
    )
    return {parameter.name: parameter.default for parameter in named if parameter.name != "name"}


def _fields(struct: Any) -> dict[str, Any]:
    return {name: getattr(struct(), name) for name in struct.__struct_fields__}


SECTIONS: dict[str, Mapping[str, Any]] = {
    "Coordinator": _defaults(Coordinator),
    "Settings": _fields(Settings),
    "PostgreSQL": _defaults(PostgreSQL),
    "MySQL": _defaults(MySQL),
    "Kafka": _defaults(Kafka) | dict.fromkeys(config.SECURITY_OPTIONS),
    "Services": _defaults(Services),
    "Sagas": _defaults(Sagas),
    "[serve]": _fields(ServerConfig),
}


@pytest.mark.parametrize("title", SECTIONS)
def test_every_setting_is_documented_with_its_default(title: str) -> None:
    section = dict(SECTION.findall(PAGE))[title]
    documented = {
        name: default
        for names, default in ROW.findall(section)
        for name in re.findall(r"\w+", names)
    }
    assert sorted(documented) == sorted(SECTIONS[title])
    for name, default in SECTIONS[title].items():
        if default not in NO_DEFAULT:
            text = str(default).lower() if isinstance(default, bool) else str(default)
            assert documented[name].strip().startswith(f"`{text.removesuffix('.0')}`"), name
