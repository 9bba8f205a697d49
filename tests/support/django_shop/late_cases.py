"""Tests that first import the coordinator while they run, as a view's module would."""

from __future__ import annotations

from importlib import import_module

from django.test import SimpleTestCase


def import_shop():
    return import_module(f"{__package__}.sagas")


class LateImport(SimpleTestCase):
    def test_blocking(self):
        shop = import_shop()
        assert shop.sagas.blocking.list() == []
        shop.pay.enqueue(1)

    async def test_on_an_event_loop(self):
        shop = import_shop()
        async with shop.coordinator:
            assert await shop.sagas.list() == []
            await shop.sagas.enqueue("pay", {"order": 1})

    def test_repeated(self):
        self.test_blocking()
