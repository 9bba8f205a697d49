"""A thread that keeps running after its deadline commits nothing in any database.

The rules are tested in `tests/unit/coordinator/transaction/test_body_after_deadline.py`.
"""

from __future__ import annotations

import pytest

from syncpoint import TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import GIVE, TAKE, blocking_bank
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking


def test_work_after_deadline_is_not_committed(database: str, second_database: str) -> None:
    with blocking_bank((database, second_database)) as bank:
        errors: list[TransactionError] = []

        @bank.coordinator.transactional
        def credit() -> None:
            bank.ledger.blocking.connection().execute(GIVE)

        @bank.coordinator.transactional(propagation="requires_new")
        def note() -> None:
            statement = "INSERT INTO entry (note) VALUES ('tried')"
            bank.accounts.blocking.connection().execute(statement.encode())

        @bank.coordinator.transactional(timeout=0.2)  # timing: the body releases the clock
        def transfer() -> None:
            transaction = current()
            assert transaction is not None
            bank.accounts.blocking.connection().execute(TAKE)
            release()
            until_blocking(lambda: transaction.has_ended)
            for use in (credit, bank.accounts.blocking.connection, bank.ledger.blocking.session):
                with pytest.raises(TransactionError) as raised:
                    use()
                errors.append(raised.value)
            note()  # `requires_new` is independent of the expired transaction

        with (
            clock_held() as release,
            pytest.raises(TransactionAborted, match=r"deadline of 0\.2 s"),
        ):
            transfer()
        assert len(errors) == 3 and bank.balances() == (100, 100)
        assert query(database, "SELECT note FROM entry") == [("tried",)]
        assert bank.nothing_is_prepared()
        credit()
        assert bank.balances() == (100, 101)
