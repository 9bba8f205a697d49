"""Real servers that run as child processes, for tests and demos."""

from __future__ import annotations
