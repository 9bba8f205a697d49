"""Wait until a saga reports an activity."""

from __future__ import annotations

from tests.support.waiting import until


async def until_doing(handle, text: str) -> None:
    """Wait until one of the saga's current activities mentions `text`."""

    async def is_doing() -> bool:
        return text in str(await handle.doing())

    await until(is_doing)
