"""Membership: which coordinator processes are alive, and which transactions they drive."""

from __future__ import annotations
