"""Shared utilities for threads, forks, timers, retries and logging."""

from __future__ import annotations
