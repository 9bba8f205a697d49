"""The table of what each release can do. Other modules ask it, and never compare releases.

Processes of several releases share a log during an upgrade. Ask `supports` about a live member, and
`release_supports` about the target of a rollback. When a change needs either, add a `Feature` to
the last row of the table.

Some precautions apply whichever members are alive, so they ask nothing:

- An older process may read stored data at any later time. The modules named `older_readers` have
  the code that writes for it, and `transaction.fingerprint_codec` hides some fingerprints from it.
- An older command sends no heartbeat. `keys` explains how members notice its reads.
- A lock holder of 0.2.0 has no registration, so `kv` looks for its heartbeat.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from enum import Enum, auto

from .base import Heartbeat


class Feature(Enum):
    """An ability that some earlier release lacks."""

    # The behaviour of a live member.
    SHARED_METADATA = auto()
    """Follows the `SharedMetadata` of participants."""
    DUE_TIMES = auto()
    """Keeps the due times of sagas up to date when it writes their journals."""
    DUTIES = auto()
    """Offers duties in its heartbeats, and performs those for which it is elected."""
    RELEASE_IN_HEARTBEAT = auto()
    """Sets `Heartbeat.release`."""
    DUTY_FAILURE_REPORTS = auto()
    """Calls for help when it fails at a duty."""
    PURGED_RANGES = auto()
    """Rejects the steps of purged sagas above the horizon of a barrier table."""
    SHARED_RETENTION = auto()
    """Respects the retention settings of other processes when it purges."""
    STEP_KEYS = auto()
    """Can call a step whose idempotency key is recorded in the journal."""
    WORKER_REPORTS = auto()
    """Describes its saga workers in its heartbeats."""
    DELEGATION = auto()
    """Recovers a commit that was delegated to a database as the last resource."""
    REACHABILITY_REPORTS = auto()
    """Lists the participants that it cannot reach in its heartbeats."""
    BACKUP_BARRIER = auto()
    """Writes to the log before a one-phase commit while a backup runs."""

    # Stored data and configuration, which can block a rollback.
    LOCKS = auto()
    LOGS_BEYOND_SQLITE_AND_ETCD = auto()
    LONG_RUNNING_ACTIONS = auto()
    SAGA_EVENTS = auto()
    CONTEXT_VARIABLES = auto()
    ENCODED_RESULTS = auto()
    EXACT_VALUES = auto()
    MYSQL = auto()
    OPERATOR_MARKS = auto()
    PAYLOAD_CODECS = auto()
    CHILD_CALLS = auto()
    DECIMAL_CONTEXT = auto()
    DEFERRED_CANCELLATION = auto()
    SAGA_QUEUE = auto()
    SCHEDULES = auto()
    SINGLE_SIGN_ON = auto()
    TRANSACTIONAL_EVENTS = auto()
    LIMITED_TOKENS = auto()
    PARKED_STEPS = auto()
    REMOTE_SAGAS = auto()
    SHARED_PARTICIPANT_NAMES = auto()
    OUTBOX_CONSUMERS = auto()
    DIRECT_ROUNDS = auto()


_NEW_FEATURES: dict[str, tuple[Feature, ...]] = {
    "0.1.0": (),
    "0.2.0": (
        Feature.LOCKS,
        Feature.LOGS_BEYOND_SQLITE_AND_ETCD,
        Feature.LONG_RUNNING_ACTIONS,
        Feature.SAGA_EVENTS,
        Feature.SHARED_METADATA,
    ),
    "0.3.0": (
        Feature.CONTEXT_VARIABLES,
        Feature.ENCODED_RESULTS,
        Feature.EXACT_VALUES,
        Feature.MYSQL,
        Feature.OPERATOR_MARKS,
        Feature.PAYLOAD_CODECS,
    ),
    "0.4.0": (
        Feature.CHILD_CALLS,
        Feature.DECIMAL_CONTEXT,
        Feature.DEFERRED_CANCELLATION,
        Feature.DUE_TIMES,
        Feature.DUTIES,
        Feature.RELEASE_IN_HEARTBEAT,
        Feature.SAGA_QUEUE,
        Feature.SCHEDULES,
        Feature.SINGLE_SIGN_ON,
        Feature.TRANSACTIONAL_EVENTS,
    ),
    "0.5.0": (
        Feature.DUTY_FAILURE_REPORTS,
        Feature.LIMITED_TOKENS,
        Feature.PURGED_RANGES,
        Feature.SHARED_RETENTION,
        Feature.STEP_KEYS,
        Feature.WORKER_REPORTS,
    ),
    "0.6.0": (
        Feature.DELEGATION,
        Feature.PARKED_STEPS,
        Feature.REACHABILITY_REPORTS,
        Feature.REMOTE_SAGAS,
        Feature.SHARED_PARTICIPANT_NAMES,
    ),
    "0.7.0": (),
    "0.8.0": (Feature.OUTBOX_CONSUMERS,),
    "0.9.0": (Feature.DIRECT_ROUNDS,),
    "0.10.0": (Feature.BACKUP_BARRIER,),
}
"""The features that each release added, oldest release first."""

_RELEASES = tuple(_NEW_FEATURES)
EARLIER_RELEASES = _RELEASES[:-1]
"""The releases before the running one, oldest first."""

_MISSING_FEATURES = {
    release: {feature for later in _RELEASES[index + 1 :] for feature in _NEW_FEATURES[later]}
    for index, release in enumerate(_RELEASES)
}
_LAST_UNNAMED_RELEASE = "0.3.0"

_ANNOUNCED_FEATURES: dict[Feature, Callable[[Heartbeat], bool]] = {
    Feature.SHARED_METADATA: lambda member: member.reads_metadata,
    Feature.DUE_TIMES: lambda member: member.keeps_due_times,
    Feature.WORKER_REPORTS: lambda member: member.saga_workers is not None,
    Feature.REACHABILITY_REPORTS: lambda member: member.unreachable is not None,
}
"""The features for which a field of the heartbeat decides, whichever release it names."""


def release_supports(release: str, feature: Feature) -> bool:
    """Return whether a release has a feature. One that is not in the table counts as newer."""
    return feature not in _MISSING_FEATURES.get(release, ())


def supports(member: Heartbeat, feature: Feature) -> bool:
    """Return whether a live member has a feature.

    A heartbeat that names no release, such as an unreadable one, counts as one of 0.3.0. A name
    that no known release puts in its heartbeats counts as newer.
    """
    if is_announced := _ANNOUNCED_FEATURES.get(feature):
        return is_announced(member)
    if not member.release:
        return release_supports(_LAST_UNNAMED_RELEASE, feature)
    if not release_supports(member.release, Feature.RELEASE_IN_HEARTBEAT):
        return True
    return release_supports(member.release, feature)


def all_support(members: Iterable[Heartbeat], feature: Feature) -> bool:
    """Return whether each of these members has a feature."""
    return all(supports(member, feature) for member in members)


def sort_releases(names: Iterable[str]) -> list[str]:
    """Return the names oldest first, so that 0.10.0 follows 0.9.0."""
    return sorted(names, key=lambda name: [int(number) for number in re.findall(r"\d+", name)])


def describe_release(member: Heartbeat) -> str:
    """Return a member's release, or the releases that write the fields of its heartbeat."""
    if member.release or not member.clock_ms:  # an unreadable heartbeat has no clock
        return member.release or "unknown"
    if member.service:
        return "0.3.0"
    return "0.2.0 or 0.3.0" if member.reads_metadata else "0.1.0"
