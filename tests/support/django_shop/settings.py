"""Settings from the environment. With `FORM=app` they use the Django app."""

from __future__ import annotations

import json
import os

DATABASES = {"default": json.loads(os.environ["DATABASE"])}
SECRET_KEY = "test"
INSTALLED_APPS = [__package__]
ROOT_URLCONF = f"{__package__}.urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
STATIC_URL = "/static/"
BROKERS = os.environ["BROKERS"]
if os.environ["FORM"] == "app":
    INSTALLED_APPS += ["syncpoint.django"]
    SYNCPOINT = {"service": "shop", "kafka": BROKERS}
else:
    DATABASES["default"]["TEST"]["MIGRATE"] = False  # it has no migration for Syncpoint's tables
