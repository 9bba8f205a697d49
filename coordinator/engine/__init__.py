"""The engine that drives running transactions and recovers those left by a crash."""

from __future__ import annotations
