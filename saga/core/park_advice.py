"""What to do about a saga that an undeclared exception has parked.

The caller's error, the log, `syncpoint sagas show` and the dashboard share these sentences.
"""

from __future__ import annotations

import re

FUNCTION_RAISED = "the saga function raised"

STEP_FIXES = (
    "If the exception means that the step had no effect, declare it in the step's `errors`; "
    "otherwise repair the code or the cause"
)
STEP_FAILED_FIX = (
    'For `except StepFailed`, give the step exhausted="compensate", and mark those that are '
    "already parked as failed"
)
FUNCTION_FIXES = (
    "If the exception should undo the saga, declare it in the saga's `errors`; otherwise repair "
    "the code"
)

STEP_NEXT_STEP = f"{STEP_FIXES}. Then resume the saga, or compensate it. {STEP_FAILED_FIX}."
FUNCTION_NEXT_STEP = f"{FUNCTION_FIXES}. It continues when a process with corrected code starts."


def find_next_step(reason: str) -> str:
    """Return the advice for the reason of a park, or an empty string if it has another cause."""
    if reason.startswith(FUNCTION_RAISED):
        return FUNCTION_NEXT_STEP
    return STEP_NEXT_STEP if re.match("step [^:]+ ran out of attempts", reason) else ""
