"""The module under which release 0.2.0 pickled `Unknown`."""

from __future__ import annotations

from .definition.step import Unknown

__all__ = ["Unknown"]
