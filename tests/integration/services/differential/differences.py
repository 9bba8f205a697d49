"""The compared endpoints, and every way in which a call to one differs from a direct request."""

from __future__ import annotations

from typing import NamedTuple


class CallDifference(NamedTuple):
    """A documented difference.

    Attributes:
        quotation: The words that state it in the guide or the reference on services.
        changes: Facts of only the direct request (`-`), facts of only the call that the caller
            tries to commit (`+`), and rows or commit events of the call that it rolls back (`!`).
    """

    quotation: str
    changes: list[str]


_ERROR_RULE = "A status of 400 or above aborts the transaction"
_STRICT_RULE = "uncommitted changes abort the transaction, even after status 200"
_ROLLBACK_EVENTS = ["+ after_rollback", "+ after_soft_rollback"]

NO_EVENT = CallDifference("fires neither `after_commit` nor `after_rollback`", ["- after_commit"])
ERROR_ABORTS = CallDifference(_ERROR_RULE, ["+ caller aborted"])
ERROR_UNDOES_ROW = CallDifference(_ERROR_RULE, ["+ caller aborted", "- row note"])
ERROR_EVENTS = CallDifference(_ERROR_RULE, ["- after_commit", *_ROLLBACK_EVENTS])
UNCOMMITTED_ABORTS = CallDifference(_STRICT_RULE, ["+ caller aborted", *_ROLLBACK_EVENTS])
UNCOMMITTED_RESPONDS = CallDifference(
    _STRICT_RULE, ["- response 500", "+ response 200", "+ caller aborted"]
)
UNCOMMITTED_RESPONDS_NULL = CallDifference(
    _STRICT_RULE,
    ["- response 500", "- raised TransactionAborted", "+ response 200 null", "+ caller aborted"],
)
CLOSED_BEFORE_ABORT = CallDifference(_STRICT_RULE, ["- after_rollback", "- after_soft_rollback"])
LATE_COMMIT = CallDifference(
    _STRICT_RULE,
    [
        "- before_commit",
        "- after_insert",
        "- after_commit",
        "- row note",
        "+ caller aborted",
        "+ raised TransactionError",
        *_ROLLBACK_EVENTS,
    ],
)
UNSEEN_ROWS = CallDifference(
    "may not see the call's writes", ["- background sees 1", "+ background sees 0"]
)
OUTLASTS_ABORT = CallDifference(
    "run even if the caller aborts", ["! after_commit", "! row background"]
)
BLOCK_ENDS = CallDifference(
    "cannot continue a dependency's `session.begin()` block",
    ["+ raised InvalidRequestError", "- row background"],
)
CLOSE_JOINS = CallDifference("`call_on_close` functions run inside the call", ["- after_commit"])
ON_COMMIT_RAISES = CallDifference(
    "Django's `on_commit()` raises", ["- response 200", "+ response 500", "- background sees 1"]
)

Endpoints = dict[str, list[CallDifference]]


def _both(name: str, *differences: CallDifference) -> Endpoints:
    """List an endpoint that has the same differences with and without `transactional`."""
    return {f"{kind}/{name}": list(differences) for kind in ("plain", "decorated")}


def _django(name: str, *differences: CallDifference) -> Endpoints:
    """List a view that also has the same differences under `ATOMIC_REQUESTS`."""
    return _both(name, *differences) | {f"atomic/{name}": list(differences)}


_SQLALCHEMY = {
    **_both("commit", NO_EVENT),
    **_both("own_session", NO_EVENT),
    "plain/error_after_commit": [ERROR_UNDOES_ROW, ERROR_EVENTS],
    "decorated/error_after_commit": [ERROR_ABORTS],
}

ENDPOINTS: dict[str, Endpoints] = {
    "fastapi": {
        **_SQLALCHEMY,
        "plain/no_commit": [UNCOMMITTED_ABORTS],
        "decorated/no_commit": [UNCOMMITTED_RESPONDS_NULL],
        **_both("savepoint", NO_EVENT),
        **_both("begin_in_dependency", NO_EVENT),
        **_both("background", NO_EVENT, UNSEEN_ROWS, OUTLASTS_ABORT),
        **_both("background_same_session", NO_EVENT, UNSEEN_ROWS, OUTLASTS_ABORT),
        "plain/background_in_block": [NO_EVENT, BLOCK_ENDS],
        "plain/commit_after_response": [LATE_COMMIT],
        "plain/function_scope": [NO_EVENT],
        "decorated/participant_session": [NO_EVENT],
    },
    "fastapi-def": {
        **_both("commit_in_thread", NO_EVENT),
        **_both("background_in_thread", NO_EVENT, UNSEEN_ROWS, OUTLASTS_ABORT),
        **_both("expired_object", NO_EVENT),
    },
    "flask": {
        **_SQLALCHEMY,
        "plain/no_commit": [],  # its teardown closes the session before the response
        "decorated/no_commit": [UNCOMMITTED_RESPONDS, CLOSED_BEFORE_ABORT],
        **_both("scoped", NO_EVENT),
        **_both("stream", NO_EVENT),
        **_both("on_close", NO_EVENT, CLOSE_JOINS),
        "plain/flush_without_commit": [UNCOMMITTED_ABORTS],
        "decorated/flush_without_commit": [UNCOMMITTED_RESPONDS],
    },
    "django": {
        **_django("save"),
        **_django("savepoint"),
        **_django("rollback"),
        **_django("error_status", ERROR_UNDOES_ROW),
        **_django("on_commit", ON_COMMIT_RAISES, ERROR_UNDOES_ROW),
    },
}
