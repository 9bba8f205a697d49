"""Released import path of `client.cluster`."""

from __future__ import annotations

from .client.cluster import *  # noqa: F403
from .client.cluster import __all__ as __all__
