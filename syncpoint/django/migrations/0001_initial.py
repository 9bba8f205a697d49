"""Create the decision log and the tables of the participants, or adopt those that exist."""

from __future__ import annotations

from django.db import migrations

from ..tables import InstallTables


class Migration(migrations.Migration):  # type: ignore[misc]
    """The first version of the tables."""

    operations = (InstallTables("0001_initial_sql"),)
