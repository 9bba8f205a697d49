"""The configuration of the soak's services, and the messages that they exchange with the run."""

from __future__ import annotations

import msgspec

ACCOUNTS = "accounts"
LEDGER = "ledger"
DATABASES = (ACCOUNTS, LEDGER)
TOPIC = "orders"
MINOR_TOPIC = "clicks"
"""A topic with one replica, which shares the outbox and the consumer with `TOPIC`."""
PR_SET_PDEATHSIG = 1
POOL_SIZE = 4
PAYMENT_LIMIT = 3
SAGA_THREADS = 2
SCHEDULE_INTERVAL = 2
KEY_RETENTION = 90.0
SURGE_TIMEOUT = 2.0
SURGE_STATEMENT_SECONDS = 0.2
SURGE_CAPACITY = POOL_SIZE / (len(DATABASES) * SURGE_STATEMENT_SECONDS)
"""The transfers of a surge that a process could commit per second, if it had no other work."""
SETTINGS = {
    "timeout": 6,
    "max_timeout": 6,
    "retention": 13,
    "key_retention": KEY_RETENTION,
    "saga_retention": 30,
    "saga_id_retention": 60,
    "absence_limit": 60,  # after the guest has left, its participant delays purges for this long
    "saga_threads": SAGA_THREADS,
}
"""Retention is short, so that purges run. The settings that affect recovery have their defaults."""

MIGRATION = "CREATE TABLE receipt (work text); GRANT INSERT ON receipt TO PUBLIC"
TABLES = f"""
CREATE TABLE effect (work text NOT NULL, name text NOT NULL, place bigserial);
CREATE TABLE counter AS SELECT 0 AS value;
CREATE SEQUENCE invoice_number;
{MIGRATION};
"""

ORDERS = "orders"
STOCK = "stock"
PAYMENTS = "payments"
SERVICES = (ORDERS, STOCK, PAYMENTS)


class Route(msgspec.Struct, frozen=True):
    """A kind of work in the layout `services`.

    Attributes:
        services: The services that it needs. The first receives the request.
        status: The status of the correct response.
    """

    services: tuple[str, ...]
    path: str
    body: dict[str, str]
    effects: tuple[str, ...]
    status: int = 200


PAID = {"sku": "chair", "card": "valid"}
DECLINED = {**PAID, "card": "expired"}
SOLD_OUT = {**PAID, "sku": "piano"}
SAMPLE = {"sku": "fabric"}
VOUCHER = {"card": "valid"}
STEADY_ROUTES = {
    "http-order": Route(SERVICES, "/orders", PAID, ("reserved", "charged", "confirmed")),
    "http-declined": Route(SERVICES, "/orders", DECLINED, (), status=402),
    "http-sample": Route((ORDERS, STOCK), "/orders", SAMPLE, ("reserved", "confirmed")),
    "http-voucher": Route((ORDERS, PAYMENTS), "/orders", VOUCHER, ("charged", "confirmed")),
    "saga-order": Route(SERVICES, "/sagas", PAID, ("opened", "reserved", "charged", "confirmed")),
    "saga-declined": Route(
        SERVICES,
        "/sagas",
        DECLINED,
        ("opened", "reserved", "card expired", "released", "cancelled"),
    ),
    "saga-sold-out": Route(
        (ORDERS, STOCK), "/sagas", SOLD_OUT, ("opened", "no piano", "cancelled")
    ),
    "saga-voucher": Route(
        (ORDERS, PAYMENTS), "/sagas", VOUCHER, ("opened", "charged", "confirmed")
    ),
    "delivery": Route((STOCK,), "/deliveries", {}, ("shelved",)),
    "payout": Route((PAYMENTS,), "/payouts", {}, ("paid out",)),
}
ROUTES = {
    **STEADY_ROUTES,
    "saga-withdrawn": Route(
        (ORDERS, PAYMENTS), "/withdrawals", {}, ("opened", "refunded", "waived", "cancelled")
    ),
}

EFFECTS = {
    "transfer": ("debit", "credit"),
    "key": ("debit", "credit"),
    "repeat": (),
    "lock": ("increment",),
    "event": ("sent", "consumed"),
    "foreign-event": ("consumed",),
    "click": ("sent", "consumed"),
    "saga": ("booked",),
    "limit": ("booked",),
    "schedule": ("booked",),
    "backlog": ("booked",),
    "mail": ("booked",),
    "slow-saga": ("booked",),
    "crashed-transfer": ("debit", "credit"),
    "crashed-saga": ("booked",),
    "held-transfer": ("debit", "credit"),
    "surge": ("debit", "credit"),
    "invoice": ("booked",),
    "approval": (),
    "delayed-saga": ("booked",),
    "checkout": ("booked",),
    "broken-checkout": (),
    "purchase": ("opened", "charged", "confirmed"),
    **{kind: route.effects for kind, route in ROUTES.items()},
}
"""The rows that each kind of work writes to the tables `effect`, exactly once."""


class VersionedCodec:
    """A payload codec that cannot read the payloads of a key that it has not received yet."""

    def __init__(self, version: int) -> None:
        self.version = version

    def encode(self, data: bytes) -> bytes:
        return b"%d:%b" % (self.version, data[::-1])

    def decode(self, data: bytes) -> bytes:
        version, _, payload = data.partition(b":")
        if int(version) > self.version:
            raise KeyError(version)
        return payload[::-1]


class Plan(msgspec.Struct, frozen=True):
    """The configuration of one process in the layout `single`."""

    name: str
    port: int
    log: str
    urls: dict[str, str]
    brokers: str
    key_version: int
    key_retention: float
    has_outbox: bool
    loop: str
    """The loop that it runs beside its requests: `relay`, `consumer` or an empty string."""
    creates_tables: bool
    extra_participant: str
    """The name of a participant that no other process has, or an empty string."""


class Request(msgspec.Struct, frozen=True, tag=True):
    """A client's request for one piece of work."""

    kind: str
    work: str
    key: str = ""


class Configure(msgspec.Struct, frozen=True, tag=True):
    """A change to a running process."""

    key_version: int | None = None
    busy_seconds: float | None = None
    """How long each iteration of the event loop blocks."""


class Ready(msgspec.Struct, frozen=True, tag=True):
    """The first message of a process, once its coordinator is open."""

    pid: int
    """Its pid in the namespace of the run."""
    package: str
    """The path from which it imported Syncpoint."""


class Response(msgspec.Struct, frozen=True, tag=True):
    """The result of an attempt at a request."""

    work: str
    error: str = ""
    is_in_doubt: bool = False
    """Whether the attempt may have committed, so that no other follows."""


class Call(msgspec.Struct, frozen=True, tag=True):
    """A plain step's call to the external provider, which responds with the same message."""

    number: int
    work: str
    key: str


class LoopEnded(msgspec.Struct, frozen=True, tag=True):
    """The relay or the consumer raised an exception."""

    error: str


class Warned(msgspec.Struct, frozen=True, tag=True):
    """A process logged a record at WARNING or above."""

    text: str


class Leaks(msgspec.Struct, frozen=True, tag=True):
    """The run's question, and a process's answer: the resources that it does not release."""

    held: tuple[str, ...] = ()
    tasks: int = 0


Message = Request | Configure | Ready | Response | Call | LoopEnded | Warned | Leaks
decode_message = msgspec.json.Decoder(Message).decode


def encode_message(message: Message) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def kind_of(work: str) -> str:
    """Return the kind in a work id such as `transfer/17`."""
    return work.partition("/")[0]
