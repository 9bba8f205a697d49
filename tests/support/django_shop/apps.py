"""The project's only app."""

from __future__ import annotations

import os
from importlib import import_module

from django.apps import AppConfig


class ShopConfig(AppConfig):
    name = __package__

    def ready(self):
        if os.environ.get("IMPORT_LATE"):
            return
        coordinator = import_module(f"{self.name}.sagas").coordinator
        if os.environ.get("OPEN_AT_START"):
            coordinator.blocking.open()
