"""Create Syncpoint's tables, and let the application role use them.

The SQL is from `syncpoint schema --migration --role orders_app --app orders.database:coordinator`.
"""

from __future__ import annotations

from pathlib import Path

from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    op.execute(Path(__file__).with_suffix(".sql").read_text())


def downgrade() -> None:
    """Keep the tables, which may hold unfinished work."""
