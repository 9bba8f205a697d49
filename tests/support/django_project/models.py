"""One model in each of the two databases."""

from __future__ import annotations

from django.db import models


class Order(models.Model):
    name = models.CharField(max_length=40, unique=True)


class Entry(models.Model):
    name = models.CharField(max_length=40, unique=True)
