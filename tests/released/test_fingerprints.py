"""The present code compares calls with the idempotency keys that a release stored."""

from __future__ import annotations

import time
from uuid import uuid4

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
import sys
try:
    from syncpoint import AlreadyDecided, ConfigurationError, Coordinator
    from syncpoint.participants.memory import Memory
except ModuleNotFoundError:  # 0.1.0
    from coordinator import AlreadyDecided, ConfigurationError, Coordinator
    from coordinator.testing import Memory

service, *keys = sys.argv[1:]
store = Memory(service)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[store])

@coordinator.transactional(idempotency_key=lambda key: key, record_result=True)
def handle(key: str) -> str:
    store.blocking.put(key, True)
    return service

def run_block(key):
    with coordinator.blocking.transaction(key=key):
        store.blocking.put(key, True)
    return "done"

with coordinator.blocking:
    for key in keys:
        try:
            print(run_block(key) if key.endswith("block") else handle(key))
        except AlreadyDecided:
            print("repeat")
        except ConfigurationError:
            print("conflict")
"""


@pytest.mark.parametrize(
    "release",
    long_except([release.name for release in COMMITS], "0.9.0"),
    indirect=True,
)
def test_key_of_release_is_repeat_only_for_its_service(release, present, tmp_path):
    def call(version, *arguments):
        return run(version, "-c", ORIGIN_PROGRAM, *arguments, cwd=tmp_path).split()

    assert call(release, "billing", "old", "old-block") == ["billing", "done"]
    assert call(present, "billing", "old", "old-block") == ["billing", "repeat"]
    assert call(present, "shipping", "old", "old-block") == ["conflict"] * 2


def test_0_9_0_ignores_origin_of_key(v0_9_0, present, tmp_path):
    def call(version, *arguments):
        return run(version, "-c", ORIGIN_PROGRAM, *arguments, cwd=tmp_path).split()

    assert call(present, "billing", "new", "new-block") == ["billing", "done"]
    for version in v0_9_0, present:
        assert call(version, "billing", "new", "new-block") == ["billing", "repeat"]


DJANGO_PROGRAM = """
import sys
import django
from django.conf import settings

# Without a database, any query fails.
settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
django.setup()

from django.contrib.auth.models import AnonymousUser, Group, User
from django.db import models
from django.utils.functional import SimpleLazyObject
from syncpoint import Coordinator, IdempotencyKeyConflict

coordinator = Coordinator("sqlite:///log.db", cluster="shop")

@coordinator.transactional(idempotency_key=lambda key, *_: key, record_result=True)
def pay(key: str, user: object) -> str:
    return "paid"

class Customer(User):
    class Meta:
        app_label = "auth"

class Seat(models.Model):
    pk = models.CompositePrimaryKey("show", "number")
    show = models.UUIDField()
    number = models.IntegerField()

    class Meta:
        app_label = "auth"

def mark_saved(row):
    row._state.adding = False
    return row

def load(model, pk):
    return model.from_db("default", ["id"], [pk])

def delete(row):
    row.pk = None  # as `delete()` leaves it
    return row

def authenticate(pk):
    return SimpleLazyObject(lambda: User.from_db("default", ["id", "username"], [pk, "same"]))

with coordinator.blocking:
    for call in sys.argv[1:]:
        key, argument = call.split(maxsplit=1)
        try:
            print(pay(key, eval(argument)))
        except IdempotencyKeyConflict:
            print("conflict")
"""


def test_django_rows_are_compared_if_both_releases_do(v0_9_0, present, tmp_path):
    def call(version, *calls):
        return set(run(version, "-c", DJANGO_PROGRAM, *calls, cwd=tmp_path).split())

    def list_calls(key):
        return f"{key} load(User, 1)", f"{key}-lazy authenticate(1)", f"{key}-in [load(User, 1)]"

    assert call(v0_9_0, *list_calls("old")) == {"paid"}
    repeats = "new load(User, '1')", "new authenticate(1)", "new delete(load(User, 1))"
    unsaved = "unsaved User()", "unsaved load(User, 3)"
    assert call(present, *list_calls("old"), *list_calls("new"), *repeats, *unsaved) == {"paid"}
    assert call(v0_9_0, *list_calls("new")) == {"paid"}
    others = "new load(User, 2)", "new load(Group, 1)", "new AnonymousUser()", "new None"
    nested = "new-lazy authenticate(2)", "new-in [load(User, 2)]"
    assert call(present, *others, *nested) == {"conflict"}


def test_django_row_is_the_same_in_each_of_its_forms(present, tmp_path):
    show = uuid4()
    calls = {
        "user load(User, 1)": "paid",
        "user mark_saved(Customer(pk=1))": "paid",
        "user mark_saved(Customer(pk=2))": "conflict",
        f"seat mark_saved(Seat(show='{show.hex}', number=1))": "paid",
        f"seat mark_saved(Seat(show='{show}', number='1'))": "paid",
        f"seat mark_saved(Seat(show='{show}', number=2))": "conflict",
    }
    assert run(present, "-c", DJANGO_PROGRAM, *calls, cwd=tmp_path).split() == list(calls.values())
