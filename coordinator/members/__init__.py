"""Membership: which coordinator processes are alive, and which transactions they drive.

A *member* is one open coordinator. The members' clocks hold back the log's horizon, the time before
which records may be purged; see `coordinator.log`.
"""

from __future__ import annotations
