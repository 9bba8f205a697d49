"""The module under which release 0.3.0 pickled `DatabaseUnavailable`."""

from __future__ import annotations

from ..sql.responses import DatabaseUnavailable

__all__ = ["DatabaseUnavailable"]
