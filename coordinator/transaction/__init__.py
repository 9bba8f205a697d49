"""The life cycle of one transaction, from the call of a function to its outcome."""

from __future__ import annotations
