"""The SQLAlchemy and Django integrations, shared by the participants of all SQL databases."""

from __future__ import annotations

import sys
from typing import Any


def enlist_django(participant: Any, transaction: Any, given: Any, lock: Any = None) -> bool:
    """Enlist a connection of Django or its driver's connection. Return False for other objects."""
    if "django.db" not in sys.modules:
        return False
    from .django import enlist

    return enlist(participant, transaction, given, lock)
