"""Tests that run Syncpoint's commands, while the real log has the saga `pay-once`."""

from __future__ import annotations

from io import StringIO

from django.core.management import call_command
from django.test import TransactionTestCase

from tests.support.django_shop.sagas import pay, sagas


def run_command(*arguments: str) -> str:
    output = StringIO()
    call_command("syncpoint", *arguments, "--json", stdout=output)
    return output.getvalue()


class Commands(TransactionTestCase):
    def test_command_that_opens_only_the_log(self):
        assert "pay-once" not in run_command("sagas", "list")

    def test_command_after_the_test_has_opened_the_coordinator(self):
        pay.with_id("pay-test").enqueue(1)
        run_command("list")  # opens the coordinator
        assert "pay-test" in run_command("sagas", "list")
        assert [saga.id for saga in sagas.blocking.list()] == ["pay-test"]
