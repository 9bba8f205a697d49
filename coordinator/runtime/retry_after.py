"""The `Retry-After` header of the HTTP responses that report overload."""

from __future__ import annotations

import math

from ..errors import Overloaded


def build_retry_headers(error: BaseException | None) -> dict[str, str]:
    """Return `Retry-After` in whole seconds for `Overloaded`, and no header for other errors."""
    if not isinstance(error, Overloaded):
        return {}
    return {"Retry-After": str(math.ceil(error.retry_after))}
