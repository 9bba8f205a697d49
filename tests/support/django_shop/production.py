"""Check out with Django's test client and test environment, but without a runner."""

from __future__ import annotations

import django
from django.test import Client
from django.test.utils import setup_test_environment

if __name__ == "__main__":
    django.setup()
    setup_test_environment()
    Client().get("/checkout-once")
