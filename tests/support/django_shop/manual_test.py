"""Run `testserver` with the fixture in the first argument, and check out once."""

from __future__ import annotations

import os
import sys
from threading import Thread
from urllib.request import urlopen

import django
from django.conf import settings
from django.core.management import call_command
from django.core.management.commands.runserver import Command


def check_out(port: int) -> None:
    try:
        with urlopen(f"http://127.0.0.1:{port}/checkout-once") as response:
            print("status", response.status, flush=True)
    finally:
        os._exit(0)  # the server has no other way to stop


if __name__ == "__main__":
    django.setup()
    settings.ALLOWED_HOSTS = ["127.0.0.1"]
    Command.on_bind = lambda _, port: Thread(target=check_out, args=[port]).start()
    call_command("testserver", sys.argv[1], addrport="127.0.0.1:0", interactive=False)
