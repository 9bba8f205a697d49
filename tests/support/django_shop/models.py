"""The project's model."""

from __future__ import annotations

from django.db import models


class Order(models.Model):
    status = models.TextField(default="new")
