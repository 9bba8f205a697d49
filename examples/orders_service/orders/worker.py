"""The process that runs the sagas: `syncpoint worker --app orders.worker:coordinator`."""

from __future__ import annotations

from . import checkout, reports
from .database import coordinator

__all__ = ["checkout", "coordinator", "reports"]
