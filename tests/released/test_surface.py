"""The public API of the latest release still exists; `docs/operations/upgrading.md` defines it."""

from __future__ import annotations

import inspect
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from syncpoint.coordinator.errors import STORED_NAMES
from tests.released.record_surface import (
    observe_daemon,
    observe_json,
    observe_python,
    observe_text,
)
from tests.released.surface_pages import generated_pages
from tests.released.versions import RELEASE_0_9_0

RECORD = RELEASE_0_9_0 / "surface.json"
OPEN = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
OPENAPI_PROSE = ("description", "summary", "title", "version")
BULK_FILTERS = (
    *("older_than", "owner", "participant", "activity", "error", "function", "operation"),
    *("prefix", "service", "since", "state", "step", "until"),
)
"""These are nullable and default to null, because an empty value is rejected."""
BREAKS = (
    "had exhausted='compensate'",
    "had ordered=False",
    "had own_tasks=False",
    "had undeclared_errors='compensate'",
    "had unenlisted_work='warn'",
    *(
        report
        for name in ("timeout_max", "beat_interval", "active_most", "retry_first", "retry_most")
        for report in (f") has no {name}", f'Settings has no "{name}" any more')
    ),
    *(f'caught as has no "{name}" any more' for name in STORED_NAMES.values()),
    " --no-sagas is gone",
    " check --rollback-to 0.3.0 is gone",
    '[serve] has no "lra_loopback" any more',
    *(
        f" requestBody content application/json schema properties {name} {change}"
        for name in BULK_FILTERS
        for change in ("type is gone", "default was , and is None", "default was 0.0, and is None")
    ),
    " cron-step is gone",
    " context is gone",
    " enqueued-in-atomic is gone",
    " child-kept is gone",
    " key-of-other-service is gone",
    " late-commit is gone",
    " not-enlisted is gone",
    " old-etcd is gone",
    " outbox-other-database is gone",
    " record-rolled-back is gone",
    " remote-call-changed is gone",
    " remote-key-repeated is gone",
    " saga-not-rolled-back is gone",
    " step-rejected is gone",
    " task-still-running is gone",
    " unflushed-update is gone",
    " two-outboxes is gone",
    " write-rolled-back is gone",
)
"""The ends of the differences that are intended, and that the upgrade guide explains."""


def differences(observed: dict[str, Any]) -> list[str]:
    """Compare the observed parts of an API with the same parts of the release."""
    recorded = json.loads(RECORD.read_text())
    parts = {part: recorded[part] for part in observed}
    reports = incompatibilities(inline_schemas(parts), inline_schemas(observed))
    return [report for report in reports if not report.endswith(BREAKS)]


def inline_schemas(surface: dict[str, Any]) -> dict[str, Any]:
    """Resolve the references of the OpenAPI document, and drop its schema names and prose."""
    if "daemon" not in surface:
        return surface
    api = surface["daemon"]["api"]
    schemas = api["components"]["schemas"]

    def inline(node: Any) -> Any:
        if isinstance(node, list):
            return list(map(inline, node))
        if not isinstance(node, dict):
            return node
        target = inline(schemas[node["$ref"].rpartition("/")[2]]) if "$ref" in node else {}
        prose = [key for key in OPENAPI_PROSE if isinstance(node.get(key), str)]
        return target | {key: inline(node[key]) for key in node if key not in ("$ref", *prose)}

    event = schemas.get("ChangeEvent") or schemas["News"]  # no path refers to it
    api = api | {"components": api["components"] | {"schemas": {"event": event}}}
    return surface | {"daemon": surface["daemon"] | {"api": inline(api)}}


def assert_compatible(observed: dict[str, Any]) -> None:
    reports = differences(observed)
    assert not reports, "\n".join(["the public API of 0.9.0 must stay:", *reports])


def test_names_commands_and_metrics(present: Path, tmp_path: Path) -> None:
    assert_compatible(observe_python(present, tmp_path, RECORD))


@pytest.mark.parametrize("observe", [observe_json, observe_daemon])
def test_output_of_commands_and_daemon(observe, present: Path, tmp_path: Path) -> None:
    assert_compatible(observe(present, tmp_path))


def test_log_events_configuration_keys_and_variables(present: Path) -> None:
    assert_compatible(observe_text(present, generated_pages()))


def test_record_has_only_names_that_the_manual_shows() -> None:
    names = json.loads(RECORD.read_text())["names"]
    assert "syncpoint:LockTimeout" in names and "syncpoint:LockNotTaken" not in names
    members = names["syncpoint:Coordinator"]
    assert "transactional" in members and "engine" not in members


PLANTED = (
    # The text that is replaced throughout release 0.9.0, its replacement, and the expected report.
    (r"\bSTRICT_CHECKS\b", "MORE_CHECKS", "testing.conformance:STRICT_CHECKS is gone"),
    (r"\bdef with_id\b", "def named", "returned Sagas.saga() with_id is gone"),
    (r"\bdef from_config\b", "def load", "names syncpoint:Coordinator from_config is gone"),
    (r"self\.left = left", "self.rest = left", "syncpoint:CompensationFailed left is gone"),
    (r"\bbarrier\(connection: ", "barrier(conn: ", "key=None) has no connection"),
    (
        r"PermanentFailure\(Exception",
        "PermanentFailure(BaseException",
        'caught as has no "Exception"',
    ),
    (r"saga_threads: int = 100", "saga_threads: int = 99", "had saga_threads=100"),
    (r"\bopen_lra\b", "public_lra", 'configuration [serve] has no "open_lra"'),
    (r"\blinger_ms\b", "delay_ms", 'configuration Kafka has no "linger_ms"'),
    (r'"--role-sql"', '"--sql"', "commands syncpoint check --role-sql is gone"),
    (r'Literal\["debug", ', "Literal[", '--log-level choices has no "debug"'),
    (r'"kept": kept', '"saved": kept', 'json log restore backup.db --force has no ".kept'),
    (r'"/readyz"', '"/ready"', "daemon paths /readyz is gone"),
    (r'"/members/{target}"', '"/member/{target}"', "/members/{target} is gone"),
    (r"\boldest_in_doubt\b", "first_in_doubt", "schema properties oldest_in_doubt is gone"),
    (r'"gate_limit"', '"limit"', "metrics syncpoint_gate_limit is gone"),
    (r'\("participant", "why"\)', '("participant", "cause")', "syncpoint_needs_person was"),
    (r'"syncpoint\.keys"', '"syncpoint.key"', "log events syncpoint.keys is gone"),
    (r'"no-beat"', '"no-heartbeat"', "log events syncpoint.engine no-beat is gone"),
    (r"\bopen_in\b", "seen_in", 'log events syncpoint.recovery seen has no "open_in"'),
    (r"\bSYNCPOINT_CONFIG\b", "SYNCPOINT_FILE", 'variables has no "SYNCPOINT_CONFIG"'),
    (r"Provides-Extra: otel", "Provides-Extra: trace", 'installed extras has no "otel"'),
)


@pytest.mark.long
def test_planted_breaks_of_each_kind_are_reported(v0_9_0: Path, tmp_path: Path) -> None:
    broken = shutil.copytree(v0_9_0, tmp_path / "broken", symlinks=True)
    for path in (*broken.rglob("*.py"), *broken.glob("*.dist-info/METADATA")):
        text = original = path.read_text("utf-8")
        for pattern, replacement, _ in PLANTED:
            if re.search(pattern.removeprefix(r"\b"), text):  # much faster with a literal start
                text = re.sub(pattern, replacement, text)
        if text != original:  # the other files keep their bytecode
            path.write_text(text, "utf-8")
    observed = {
        **observe_python(broken, tmp_path, RECORD),
        **observe_json(broken, tmp_path / "commands"),
        **observe_daemon(broken, tmp_path / "daemon"),
        **observe_text(broken, generated_pages()),
    }
    assert observed.keys() == json.loads(RECORD.read_text()).keys()
    reports = "\n".join(differences(observed))
    assert [expected for *_, expected in PLANTED if expected not in reports] == []


def incompatibilities(old: Any, present: Any, path: str = "") -> Iterator[str]:
    """Yield everything that was removed or restricted. Additions are compatible."""
    if isinstance(old, dict) and isinstance(present, dict):
        for key, value in old.items():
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
