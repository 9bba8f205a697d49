"""The list of transactions: the unfinished ones, the finished ones, or both in one order."""

from __future__ import annotations

from typing import Annotated

import msgspec

from syncpoint.coordinator.coordinator import Coordinator

from ..monitor.poller import PollResult
from .schemas import TransactionPage
from .transactions import (
    MAX_PAGE_SIZE,
    TransactionQuery,
    list_finished,
    list_transactions,
    summarize_transaction,
)


class TransactionListQuery(TransactionQuery, frozen=True, kw_only=True):
    """Query for a page of transactions. Without `state` or `ended`, it selects unfinished ones."""

    ended: Annotated[
        bool, msgspec.Meta(description="Without `state`: add the finished ones, newest first.")
    ] = False


async def read_transaction_page(
    coordinator: Coordinator, poll: PollResult, query: TransactionListQuery
) -> TransactionPage:
    """Return the page that a query selects."""
    if query.state is None and query.ended:
        return _add_unfinished(await list_finished(coordinator, poll, query), poll, query)
    if query.state is not None and query.state.selects_finished:
        return await list_finished(coordinator, poll, query)
    return list_transactions(poll, query)


def _add_unfinished(
    finished: TransactionPage, poll: PollResult, query: TransactionQuery
) -> TransactionPage:
    """Merge the unfinished transactions into the range of ids that `finished` covers."""
    limit = min(max(query.limit, 1), MAX_PAGE_SIZE)
    unfinished = [
        view
        for view in query.select(poll)
        if view.transaction >= (finished.after or "")
        and (query.after is None or view.transaction < str(query.after))
    ]
    newest = map(summarize_transaction, unfinished[-limit - 1 :])
    merged = {item.transaction: item for item in (*finished.transactions, *newest)}
    page = sorted(merged, reverse=True)[:limit]
    return msgspec.structs.replace(
        finished,
        transactions=[merged[transaction] for transaction in page],
        after=page[-1] if len(merged) > limit else finished.after,
        unreachable={} if poll.snapshot is None else dict(poll.snapshot.unreachable),
    )
