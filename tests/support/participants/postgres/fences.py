"""Read and overwrite a balance, which is safe only under a lock."""

from __future__ import annotations

from typing import Any

from tests.support.participants.postgres.branches import BALANCE

SET = "UPDATE account SET balance = %s WHERE id = 'alice'"


async def read(connection: Any) -> int:
    row = await (await connection.execute(BALANCE)).fetchone()
    return int(row[0])
