"""The project's only app."""

from __future__ import annotations

import os
from importlib import import_module

from django.apps import AppConfig


class ShopConfig(AppConfig):
    name = __package__

    def ready(self):
        coordinator = import_module(f"{self.name}.sagas").coordinator
        if os.environ.get("OPEN_AT_START"):
            coordinator.blocking.open()
