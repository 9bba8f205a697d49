"""The tables and grants that Syncpoint needs, as SQL for an application's migrations.

A participant adapter declares its own tables by implementing `SchemaProvider`.
"""

from __future__ import annotations

from syncpoint.coordinator.schema.interface import DatabaseSchema, SchemaProvider, SchemaTarget
from syncpoint.coordinator.schema.selection import schema_statements

__all__ = ["DatabaseSchema", "SchemaProvider", "SchemaTarget", "schema_statements"]
