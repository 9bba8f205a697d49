"""The pairs of versions in which the first leaves work, and the second finishes it."""

from __future__ import annotations

from tests.released.versions import COMMITS
from tests.support.marks import long

UPGRADE = "0.9.0 present"
ROLLBACK = "present 0.9.0"


def list_pairs(first_release: str) -> list[object]:
    """Return the parameters for the fixture `versions`, for a service written for that release.

    The present code finishes the work of every release. Only the latest finishes ours.
    """
    numbers = [release.name for release in COMMITS]
    earlier = numbers[numbers.index(first_release) : -1]
    return [UPGRADE, long(ROLLBACK), *(long(f"{number} present") for number in earlier)]
