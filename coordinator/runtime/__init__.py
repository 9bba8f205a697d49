"""Shared utilities for threads, timers, retries and logging."""

from __future__ import annotations
