"""Planner settings for the tables of outboxes and consumers, which last for one transaction.

These tables are usually almost empty, so their statistics and cached plans do not suit a backlog.
"""

from __future__ import annotations

_INDEX_SCAN = ("enable_seqscan", "enable_bitmapscan", "jit")
_ORDERED_SCAN = (*_INDEX_SCAN, "enable_sort")

SET_INDEX_SCAN = " ".join(f"SET LOCAL {name} = off;" for name in _INDEX_SCAN)
"""Statements that make the planner use an index."""
SET_ORDERED_SCAN = " ".join(f"SET LOCAL {name} = off;" for name in _ORDERED_SCAN)
"""Statements that leave the planner only an ordered scan of the primary key."""
PLANNER_SETTINGS = ", ".join(f"set_config('{name}', 'off', true)" for name in _ORDERED_SCAN)
"""`SET_ORDERED_SCAN` as a select list."""
