"""The tenants that a row may have.

A session's SET LOCAL from before the call is in effect for each of its statements, until the
outermost call ends. One within a transaction applies to all later work on that database.
"""

from __future__ import annotations

from dataclasses import dataclass

from .effects import Handle, Transaction
from .syntax import ORM

NO_TENANT = ""


@dataclass(eq=False)
class Setting:
    """One execution of SET LOCAL.

    Attributes:
        is_early: True if it ran outside any global transaction.
        binds_owner: False once its own session may have lost it.
        binds_others: False once the other users of its connection may have lost it.
    """

    tenant: str
    handle: Handle
    db: str
    transaction: Transaction
    is_early: bool
    binds_owner: bool = False
    binds_others: bool = False

    def release(self):
        self.binds_owner = self.binds_others = False


def list_allowed_tenants(settings, transaction, handle, db):
    """Return the tenants that may be in effect for a statement, given all settings so far."""
    owner = handle.owner or handle
    sharers = {each.owner or each for each in transaction.handles}
    settings = [each for each in settings if each.db == db]
    early = [each for each in settings if each.is_early]
    own = [each for each in early if each.handle is owner]
    sharers |= {each.handle for each in early if each.handle.has_left_transaction}
    shared = [each for each in early if each.handle in sharers or each.handle.via == ORM]
    foreign = {each.tenant for each in shared if each.handle is not owner}
    own_tenants = {each.tenant for each in own}

    allowed = set()
    for setting in reversed(settings):
        if setting.is_early or setting.transaction is not transaction:
            continue
        allowed.add(setting.tenant)
        is_own = setting.handle is handle
        if is_own and setting.binds_owner and not foreign:
            return allowed
        if setting.binds_owner if is_own else setting.binds_others:
            return allowed | own_tenants | foreign
    if own and own[-1].binds_owner:
        return allowed | {own[-1].tenant}
    return allowed | own_tenants | foreign | {NO_TENANT}
