"""The module under which release 0.2.0 pickled `State`."""

from __future__ import annotations

from .core.model import State

__all__ = ["State"]
