"""Drain orders, by which an operator stops a member from starting new work."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar

from ..errors import (
    TransactionAborted,
)
from ..model import (
    MemberId,
)
from .base import (
    DrainOrder,
    Heartbeat,
)

_drain_exempt: ContextVar[bool] = ContextVar("syncpoint_drain_exempt", default=False)


class DrainState:
    """The drain order that this member follows, and the orders that it has issued to others.

    An order is repeated in the issuer's heartbeats until the target acknowledges it in its own.
    Orders therefore reach members on any machine, and nothing is persisted: a restarted process is
    a new member.
    """

    def __init__(self, member: MemberId) -> None:
        self._member = member
        self.current_order = DrainOrder()
        self.issued_orders: dict[MemberId, DrainOrder] = {}

    def update(self, alive: Mapping[MemberId, Heartbeat]) -> bool:
        """Process the members' heartbeats. Return True if this member received a new order."""
        self.issued_orders = {
            member: order
            for member, order in self.issued_orders.items()
            if member in alive and alive[member].drain_order.number < order.number
        }
        orders = (
            heartbeat.orders.get(self._member, self.current_order) for heartbeat in alive.values()
        )
        latest = max(orders, key=lambda candidate: candidate.number, default=self.current_order)
        if latest.number <= self.current_order.number:
            return False
        self.current_order = latest
        return True

    def ensure_not_drained(self, operation: str) -> None:
        """Raise a retryable `TransactionAborted` naming `operation` if this member is drained."""
        if self.current_order.drains and not _drain_exempt.get():
            raise TransactionAborted(
                f"{operation} cannot begin here: {self.current_order.by} has drained this process "
                f"({self.current_order.reason}); another one can run it",
                retryable=True,
            )


def exempt_from_drain() -> None:
    """Let the calling task start transactions on a drained member, to finish earlier work."""
    _drain_exempt.set(True)
