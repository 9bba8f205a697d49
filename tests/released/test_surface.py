"""The public API of every release still exists; `docs/operations/upgrading.md` defines it."""

from __future__ import annotations

import inspect
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.released.record_surface import (
    observe_daemon,
    observe_json,
    observe_python,
    observe_text,
)
from tests.released.surface_pages import generated_pages
from tests.released.versions import (
    COMMITS,
    RELEASE_0_1_0,
    RELEASE_0_2_0,
    RELEASE_0_3_0,
    RELEASE_0_6_0,
)

OPEN = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
OPENAPI_PROSE = ("description", "summary", "title", "version")
OPTIONAL_VERSION = {
    f'schemas {request} required has no "version" any more': "a dry run may omit it"
    for request in ("Ask", "AskResolve", "AskSkip")
}
EXEMPT = {
    RELEASE_0_1_0: {
        **OPTIONAL_VERSION,
        "names saga:Sagas blocking was (self, handle), and is a value": (
            "it is now an object that can be called as before"
        ),
    },
    RELEASE_0_2_0: OPTIONAL_VERSION,
    RELEASE_0_3_0: {
        **OPTIONAL_VERSION,
        "had failure_detection_timeout=1.0": "the old default repeated the steps of live processes",
    },
}
"""The ends of reported differences that break no program, each with the reason."""

releases = pytest.mark.parametrize("release", COMMITS, ids=lambda release: release.name)


def differences(release: Path, observed: dict[str, Any]) -> list[str]:
    """Compare the observed parts of an API with the same parts of a release."""
    recorded = json.loads((release / "surface.json").read_text())
    reports = incompatibilities({part: recorded[part] for part in observed}, observed)
    return [report for report in reports if not report.endswith(tuple(EXEMPT.get(release, ())))]


def assert_compatible(release: Path, observed: dict[str, Any]) -> None:
    reports = differences(release, observed)
    assert not reports, "\n".join([f"the public API of {release.name} must stay:", *reports])


@releases
def test_names_commands_and_metrics(release: Path, present: Path, tmp_path: Path) -> None:
    assert_compatible(release, observe_python(present, tmp_path, release / "surface.json"))


@pytest.mark.parametrize("observe", [observe_json, observe_daemon])
def test_output_of_commands_and_daemon(observe, present: Path, tmp_path: Path) -> None:
    observed = observe(present, tmp_path)
    for release in COMMITS:
        assert_compatible(release, observed)


def test_log_events_configuration_keys_and_variables(present: Path) -> None:
    observed = observe_text(present, generated_pages())
    for release in COMMITS:
        assert_compatible(release, observed)


def test_new_name_is_recorded_only_if_the_reference_has_it(v0_6_0: Path, tmp_path: Path) -> None:
    later = shutil.copytree(v0_6_0, tmp_path / "later", symlinks=True)
    additions = {
        f"coordinator/{module}.py": "class Detail: ...\nclass Offered: ..."
        for module in ("barrier", "config", "errors", "model", "participant")
    }
    additions["adapter.py"] = "from .coordinator.model import Offered\n__all__ += ['Offered']"
    for file, code in additions.items():
        with (later / "syncpoint" / file).open("a") as source:
            source.write(f"{code}\n")
    recorded = json.loads((RELEASE_0_6_0 / "surface.json").read_text())["names"]
    observed = observe_python(later, tmp_path)["names"]
    assert observed.keys() == {*recorded, "syncpoint.adapter:Offered"}


PLANTED = (
    # The text that is replaced throughout release 0.2.0, its replacement, and the expected report.
    (r"\bcheck_rolls_back\b", "check_undo", "participants.conformance:check_rolls_back is gone"),
    (r"\bZooKeeperLog\b", "ZkLog", 'importable has no "syncpoint.coordinator.log.zookeeper:'),
    (r"\bdef with_id\b", "def named", "returned Sagas.saga() with_id is gone"),
    (r"\bdef from_config\b", "def load", "names syncpoint:Coordinator from_config is gone"),
    (r"self\.left = left", "self.rest = left", "syncpoint:CompensationFailed left is gone"),
    (r"\bbarrier\(connection: ", "barrier(conn: ", "lra:barrier(conn) has no connection"),
    (r"NeverPossible\(Exception", "NeverPossible(BaseException", 'caught as has no "Exception"'),
    (r"saga_threads: int = 100", "saga_threads: int = 99", "had saga_threads=100"),
    (r"\bopen_lra\b", "public_lra", 'configuration [serve] has no "open_lra"'),
    (r"\blinger_ms\b", "delay_ms", 'configuration Kafka has no "linger_ms"'),
    (r'"--role-sql"', '"--sql"', "commands syncpoint check --role-sql is gone"),
    (r'Literal\["debug", ', "Literal[", '--log-level choices has no "debug"'),
    (r'"kept": kept', '"saved": kept', 'json log restore backup.db --force has no ".kept'),
    (r'"/readyz"', '"/ready"', "daemon paths /readyz is gone"),
    (r'"/members/{target}/drain"', '"/members/{target}/stop"', "}/drain is gone"),
    (r"\bOverview\b", "Summary", "daemon api components schemas Overview is gone"),
    (r'"gate_limit"', '"limit"', "metrics syncpoint_gate_limit is gone"),
    (r'\("participant", "why"\)', '("participant", "cause")', "syncpoint_needs_person was"),
    (r'"syncpoint\.keys"', '"syncpoint.key"', "log events syncpoint.keys is gone"),
    (r'"no-beat"', '"no-heartbeat"', "log events syncpoint.engine no-beat is gone"),
    (r"\bflaw\b", "defect", 'log events syncpoint.log old-etcd has no "flaw"'),
    (r"\bSYNCPOINT_CONFIG\b", "SYNCPOINT_FILE", 'variables has no "SYNCPOINT_CONFIG"'),
    (r"Provides-Extra: otel", "Provides-Extra: trace", 'installed extras has no "otel"'),
)


def test_planted_breaks_of_each_kind_are_reported(v0_2_0: Path, tmp_path: Path) -> None:
    broken = shutil.copytree(v0_2_0, tmp_path / "broken", symlinks=True)
    for path in (*broken.rglob("*.py"), *broken.glob("*.dist-info/METADATA")):
        text = original = path.read_text("utf-8")
        for pattern, replacement, _ in PLANTED:
            if re.search(pattern.removeprefix(r"\b"), text):  # much faster with a literal start
                text = re.sub(pattern, replacement, text)
        if text != original:  # the other files keep their bytecode
            path.write_text(text, "utf-8")
    observed = {
        **observe_python(broken, tmp_path, RELEASE_0_2_0 / "surface.json"),
        **observe_json(broken, tmp_path / "commands"),
        **observe_daemon(broken, tmp_path / "daemon"),
        **observe_text(broken, generated_pages()),
    }
    assert observed.keys() == json.loads((RELEASE_0_2_0 / "surface.json").read_text()).keys()
    reports = "\n".join(differences(RELEASE_0_2_0, observed))
    assert [expected for *_, expected in PLANTED if expected not in reports] == []


def incompatibilities(old: Any, present: Any, path: str = "") -> Iterator[str]:
    """Yield everything that was removed or restricted. Additions are compatible."""
    if isinstance(old, dict) and isinstance(present, dict):
        for key, value in old.items():
            if key in OPENAPI_PROSE and isinstance(value, str) and path.startswith("daemon api"):
                continue
            where = f"{path} {key}".strip()
            if key in present:
                yield from incompatibilities(value, present[key], where)
            else:
                yield f"{where} is gone"
    elif isinstance(old, list) and isinstance(present, list):
        for value in old:
            if all(any(incompatibilities(value, item)) for item in present):
                yield f"{path} has no {json.dumps(value):.200} any more"
    elif all(isinstance(text, str) and text.startswith("(") for text in (old, present)):
        yield from (
            f"{path}{present} {reason}" for reason in signature_incompatibilities(old, present)
        )
    elif old != present and not (old == "a value, needed" and "a value" in str(present)):
        yield f"{path} was {old}, and is {present}"


def signature_incompatibilities(old: str, present: str) -> Iterator[str]:
    """Yield the reasons why a call that fits the former signature may not fit the present one."""
    known, new = parameters(old), parameters(present)
    positional = [
        parameter for parameter in new.values() if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
    ]
    kinds = {parameter.kind for parameter in new.values()}
    for number, parameter in enumerate(known.values()):
        counterpart = new.get(parameter.name)
        if parameter.kind in OPEN:
            if parameter.kind not in kinds:
                yield f"takes no {parameter} any more"
        elif parameter.kind <= parameter.POSITIONAL_OR_KEYWORD and (
            positional[number : number + 1] != [counterpart]
            and parameter.VAR_POSITIONAL not in kinds
        ):
            yield f"has no {parameter.name} at its place"
        elif counterpart is None and parameter.VAR_KEYWORD not in kinds:
            yield f"has no {parameter.name}"
        elif counterpart is not None and parameter.default not in (
            parameter.empty,
            ...,
            counterpart.default,
        ):
            yield f"had {parameter}"
    for name, counterpart in new.items():
        was_needed = name in known and known[name].default is counterpart.empty
        can_be_left_out = counterpart.default is not counterpart.empty or counterpart.kind in OPEN
        if not (was_needed or can_be_left_out):
            yield f"needs {name}"


def parameters(signature: str) -> dict[str, inspect.Parameter]:
    function = eval(f"lambda {signature[1:-1]}: 0")
    return dict(inspect.signature(function).parameters)


def test_comparison_accepts_only_compatible_changes() -> None:
    def broken(old: object, present: object) -> bool:
        return bool(list(incompatibilities({"it": old}, {"it": present})))

    call = "(self, a, b=1, *, c=None)"
    for fine in (call, "(self, a, b=1, d=2, *, c=None, e=3)", "(self, a, b=1, c=None)"):
        assert not broken(call, fine), fine
    for worse in ("(self, a, *, b=1, c=None)", "(self, a, b=2, *, c=None)", "(self, a, b=1)",
                  "(self, a, b, *, c=None)", "(self, b, a=1, *, c=None)",
                  "(self, a, b=1, *, c=None, d)"):  # fmt: skip
        assert broken(call, worse), worse
    assert broken({"a": 1}, {"b": 1}) and not broken({"a": 1}, {"a": 1, "b": 1})
    assert broken(["a", "b"], ["b", "c"]) and not broken(["a"], ["b", "a"])
    assert broken("a value, else None", "a value, needed")
    assert not broken("a value, needed", "a value, else None")
