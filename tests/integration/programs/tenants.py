"""The tenants that a row may have.

A session's SET LOCAL from before the call is in effect for each of its statements, until the
outermost call ends. So is one from the session's current transaction, whatever other sessions set.
The work of `connection()` and `session()` gets the settings of others, but that of an own session
must raise instead. See "Tenant settings" in the reference.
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
        is_restored: True while it takes precedence over the later settings of other sessions.
        binds_owner: False once its own session may have lost it.
        binds_others: False once the other users of its connection may have lost it.
        has_run: True once its statement has ended without an error.
        task: The task or thread that has run it, or None for the function itself.
    """

    tenant: str
    handle: Handle
    db: str
    transaction: Transaction
    is_early: bool
    is_restored: bool = True
    binds_owner: bool = False
    binds_others: bool = False
    has_run: bool = False
    task: object = None

    def release(self):
        self.binds_owner = self.binds_others = False


def list_allowed_tenants(settings, transaction, handle, db):
    """Return the tenants that may be in effect for a statement, given all settings so far."""
    owner = handle.owner or handle
    settings = [each for each in settings if each.db == db]
    current = [each for each in settings if _may_apply(each, transaction, owner)]
    # Settings that outlast a call have the values that the call has left.
    lasting = {each.handle for each in current if each.is_early}
    ended = (each for each in settings if each.transaction.has_ended and each.transaction.committed)
    left = {each.tenant for each in ended if each.handle in lasting}
    return left | _list_current_tenants(current, owner)


def exclude_inherited_tenants(effects, settings):
    """Forbid each row of an own session the tenants that other sessions have selected."""
    for effect in effects:
        if effect.kind == "row" and effect.details and effect.frame.is_active:
            own = {each.tenant for each in settings if not is_foreign(each, effect.handle)}
            effect.details &= own | {NO_TENANT}


def is_foreign(setting, handle):
    """Return True if an own session or connection must not inherit a setting."""
    is_other = (setting.handle.owner or setting.handle) is not (handle.owner or handle)
    return handle.is_own and setting.handle.is_sqlalchemy and is_other


def _list_current_tenants(settings, owner):
    own = [each for each in settings if each.handle is owner]
    if own and own[-1].binds_owner and own[-1].is_restored:
        later = settings[settings.index(own[-1]) + 1 :]
        direct = [each for each in later if not each.handle.is_session]
        return {each.tenant for each in (own[-1], *direct)}

    # Any session may have run last, and have left its settings behind.
    allowed = {each.tenant for each in settings if each.is_early or each.handle.is_sqlalchemy}
    if own and not any(each.binds_owner for each in own):
        allowed.add(NO_TENANT)  # the value that its own rollback has restored
    for setting in reversed(settings):
        allowed.add(setting.tenant)
        if setting.binds_owner if setting.handle is owner else setting.binds_others:
            return allowed
    return allowed | {NO_TENANT}


def _may_apply(setting, transaction, owner):
    if not setting.is_early:
        return setting.transaction is transaction
    handle = setting.handle
    has_joined = any(handle in (each, each.owner) for each in transaction.handles)
    return handle is owner or has_joined or handle.has_left_transaction or handle.via == ORM
