"""The present code compares calls with the idempotency keys that a release stored."""

from __future__ import annotations

import time

import pytest

from tests.released.versions import COMMITS, run
from tests.support.marks import long_except

PROGRAM = """
import sys
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from syncpoint import Coordinator, IdempotencyKeyConflict

class Base(DeclarativeBase):
    pass

class Invoice(Base):
    __tablename__ = "invoice"
    amount: Mapped[int] = mapped_column(primary_key=True)

class Note(BaseModel):
    text: str | None = None

coordinator = Coordinator("sqlite:///log.db", cluster="shop")

@coordinator.transactional(idempotency_key=lambda key, *_: key, record_result=True)
def store(key: str, invoice: Invoice, order: dict, note: Note) -> int:
    return invoice.amount

with coordinator.blocking:
    for call in sys.argv[1:]:
        key, amount, customer = call.split()
        order = {"customer": customer, "invoices": [Invoice(amount=int(amount))]}
        try:
            print(store(key, Invoice(amount=int(amount)), order, Note(text=None)))
        except IdempotencyKeyConflict:
            print("conflict")
"""


@pytest.mark.long
def test_fingerprints_with_unsaved_objects_match(v0_3_0, present, tmp_path):
    def call(version, *calls):
        return run(version, "-c", PROGRAM, *calls, cwd=tmp_path).split()

    assert call(v0_3_0, "old 5 ann") == ["5"]
    assert call(present, "old 5 ann", "old 5 bob", "new 7 ann") == ["5", "conflict", "7"]
    assert call(present, "old 6 ann", "new 8 ann") == ["5", "conflict"]


@pytest.mark.long
@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"], indirect=True)
def test_fingerprints_with_the_current_time_match(release, present, tmp_path):
    now = str(int(time.time()))
    calls = f"old {now} ann", f"old {now} bob"
    for version in release, present:
        assert run(version, "-c", PROGRAM, *calls, cwd=tmp_path).split() == [now, "conflict"]


SECRET_PROGRAM = """
import sys
from contextlib import suppress
from syncpoint import AlreadyDecided, Coordinator, IdempotencyKeyConflict

coordinator = Coordinator("sqlite:///log.db", cluster="shop")

@coordinator.transactional(idempotency_key=lambda key, *_, **__: key, record_result=True)
def pay(key: str, amount: int, ssn: str = "", **options: object) -> int:
    return amount

@coordinator.transactional(idempotency_key=lambda key, *_, **__: f"{key}!")
def notify(key: str, amount: int, ssn: str = "", **options: object) -> None:
    pass

with coordinator.blocking:
    for call in sys.argv[1:]:
        key, amount, name, secret = call.split()
        extra = {"long": {"jwt": secret, "z": list(range(99))}, "url": {"url": f"/?jwt={secret}"}}
        arguments = extra.get(name, {name: secret})
        try:
            with suppress(AlreadyDecided):
                notify(key, int(amount), **arguments)
            print(pay(key, int(amount), **arguments))
        except IdempotencyKeyConflict as conflict:
            print("leak" if "canary" in str(conflict) else "conflict")
"""


def test_fingerprints_with_secrets_match(v0_3_0, present, tmp_path):
    def call(version, *groups):
        calls = [group.format(name) for group in groups for name in ("ssn", "jwt", "long", "url")]
        return run(version, "-c", SECRET_PROGRAM, *calls, cwd=tmp_path).split()

    old, new = "old-{0} 5 {0} canary", "new-{0} 7 {0} canary"
    changed = [text for call in (old, new) for text in (f"{call}2", call.replace(" {0}", "0 {0}"))]
    assert call(v0_3_0, old) == ["5"] * 4
    assert call(present, old, new, new, *changed) == ["5"] * 4 + ["7"] * 8 + ["conflict"] * 16


REQUIRED_PROGRAM = """
import sys
from syncpoint import Coordinator, IdempotencyKeyConflict

coordinator = Coordinator("sqlite:///log.db", cluster="shop")

@coordinator.transactional(idempotency_key=lambda key, *_: key, record_result=True)
def pay(key: str, amount: int, jwt: str, payer: dict, note: str = "") -> int:
    return amount

with coordinator.blocking:
    for call in sys.argv[1:]:
        amount, jwt, ssn, *note = call.split()
        try:
            print(pay("order", int(amount), jwt, {"ssn": ssn}, *note))
        except IdempotencyKeyConflict as conflict:
            print("leak" if "canary" in str(conflict).partition("has committed")[0] else "conflict")
"""


def test_previous_release_compares_arguments_beside_required_secrets(v0_9_0, present, tmp_path):
    def call(version, *calls):
        return run(version, "-c", REQUIRED_PROGRAM, *calls, cwd=tmp_path).split()

    same, changed = "5 canary canary", ("6 canary canary", "5 canary canary note")
    secrets = "5 other canary", "5 canary other"
    assert call(present, same, same, *changed, *secrets) == ["5"] * 2 + ["conflict"] * 4
    assert call(v0_9_0, same, *changed, *secrets) == ["5"] + ["conflict"] * 4


ORIGIN_PROGRAM = """
import logging, sys
try:
    from syncpoint import Coordinator
    from syncpoint.participants.memory import Memory
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator
    from coordinator.testing import Memory

logging.basicConfig(stream=sys.stdout, format="%(what)s")
service, *keys = sys.argv[1:]
store = Memory(service)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[store])

@coordinator.transactional(idempotency_key=lambda key: key, record_result=True)
def handle(key: str) -> str:
    store.blocking.put(key, True)
    return service

with coordinator.blocking:
    for key in keys:
        print(handle(key))
"""


@pytest.mark.parametrize(
    "release",
    long_except([release.name for release in COMMITS], "0.9.0"),
    indirect=True,
)
def test_keys_of_two_services_are_shared(release, present, tmp_path):
    def call(version, *arguments):
        return run(version, "-c", ORIGIN_PROGRAM, *arguments, cwd=tmp_path).split()

    assert call(release, "billing", "old") == ["billing"]
    assert call(present, "shipping", "old", "new") == [
        "key-of-other-service",
        "billing",
        "shipping",
    ]


def test_key_is_stored_as_0_9_0_stores_it(v0_9_0, present, tmp_path):
    program = f"""{ORIGIN_PROGRAM}
    from syncpoint.coordinator.log.base import KEY_SPACE
    from syncpoint.coordinator.model import Claim

    async def read_key():
        return await coordinator.engine().log.read_key(Claim(KEY_SPACE, key))

    print(coordinator.blocking.run(read_key()).attachment)
"""
    old = run(v0_9_0, "-c", program, "billing", "old", cwd=tmp_path)
    assert '"billing"' in old
    assert run(present, "-c", program, "billing", "new", cwd=tmp_path) == old
