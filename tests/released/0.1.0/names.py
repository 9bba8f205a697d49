"""The names that these programs use, on the release that writes their data and on today's code."""

from __future__ import annotations

try:
    from coordinator import Coordinator, Settings
except ModuleNotFoundError:
    from syncpoint import Coordinator, Sagas, Settings, Unknown
    from syncpoint.adapter import FINISHED, Branch, BranchId, Verdict, Vote, VoteKind, Xid
    from syncpoint.adapter import BranchOutcome as Ending
    from syncpoint.adapter import BranchOutcomeKind as EndingKind
    from syncpoint.adapter import ParticipantBinding as Binding
    from syncpoint.adapter import require_transaction as required
else:
    from coordinator.context import required
    from coordinator.model import (
        FINISHED,
        Branch,
        BranchId,
        Ending,
        EndingKind,
        Verdict,
        Vote,
        VoteKind,
        Xid,
    )
    from coordinator.participant import Binding
    from saga import Sagas, Unknown
