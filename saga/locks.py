"""The public import path of `SagaLock`, the result of `Sagas.lock`, since release 0.2.0."""

from __future__ import annotations

from .worker.locks import SagaLock

__all__ = ["SagaLock"]
