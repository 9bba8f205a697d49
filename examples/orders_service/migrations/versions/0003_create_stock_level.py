"""Create the table of the nightly stock report."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0003"
down_revision = "0002"


def upgrade() -> None:
    op.create_table(
        "stock_level",
        sa.Column("due", sa.DateTime(timezone=True), primary_key=True),
        sa.Column("sku", sa.String, sa.ForeignKey("product.sku"), primary_key=True),
        sa.Column("stock", sa.Integer, nullable=False),
    )
    op.execute("GRANT SELECT, INSERT ON stock_level TO orders_app")
