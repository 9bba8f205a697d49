"""The engine that drives running transactions and recovers those left by a crash.

A *sweep* is one pass of recovery: it lists the prepared branches of every participant and resolves
the abandoned ones. The *horizon* is defined in `coordinator.log`.
"""

from __future__ import annotations
