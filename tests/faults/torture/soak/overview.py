"""The expected states of the daemon's overview, and their pure checks."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Sequence

import msgspec

from tests.faults.torture.soak.checker import Violation

MAX_CLICKS = 2
IN_DOUBT = "in doubt:"
CHECKED_WARNINGS = (IN_DOUBT, "member failing: .*is read-only")
"""The warnings that, like critical alerts, are false unless the scenario expects them."""


class Alert(msgspec.Struct, frozen=True):
    name: str
    text: str
    grave: bool = False

    def __str__(self) -> str:
        return f"{self.name}: {self.text}"

    def matches(self, *patterns: str) -> bool:
        return any(re.match(pattern, str(self)) for pattern in patterns)


class Overview(msgspec.Struct, frozen=True):
    """The checked fields of `/api/v1/overview`."""

    healthy: bool
    alerts: tuple[Alert, ...] = ()

    def __str__(self) -> str:
        return "Healthy" if self.healthy else "; ".join(map(str, self.alerts))


class Expectation(msgspec.Struct, frozen=True):
    """The alerts of a scenario, as patterns for `name: text`. Any other critical alert is false.

    Attributes:
        causes: The alerts that must appear together while the fault lasts.
        effects: The critical alerts and checked warnings that the fault may also raise.
        lingering: The alerts that count the last minutes' failures, and so may outlast the fault.
        explanation: A pattern for the service and the cause, in the link that an operator follows.
    """

    causes: Sequence[str] = ()
    effects: Sequence[str] = ()
    lingering: Sequence[str] = ()
    explanation: str = ""

    def is_named(self, overview: Overview) -> bool:
        return all(
            not overview.healthy and any(alert.matches(cause) for alert in overview.alerts)
            for cause in self.causes
        )

    def is_over(self, overview: Overview) -> bool:
        if not overview.alerts:
            return overview.healthy
        # Any stall may reject a few transactions, which this alert counts for five minutes.
        return all(alert.matches("overloaded", *self.lingering) for alert in overview.alerts)


class Visit(msgspec.Struct, frozen=True):
    """A page in the browser, and the text of the link that led to it."""

    link: str
    heading: str


class Observations(msgspec.Struct):
    """The overviews of one scenario in order, and the pages that a browser reached from them."""

    before: list[Overview] = []
    during: list[Overview] = []
    after: list[Overview] = []
    visits: list[Visit] = []

    def __str__(self) -> str:
        latest = {alert.name: str(alert) for overview in self.during for alert in overview.alerts}
        return f"overview: {'; '.join(latest.values()) or 'Healthy'}; afterwards: {self.after[-1]}"


def check_overview(seen: Observations, expected: Expectation) -> Iterator[Violation]:
    """Check that the overview went from Healthy to the cause and back, without a false alarm."""
    if not (seen.before and seen.during and seen.after):
        yield Violation("evidence", "the overview was not read in every phase")
        return
    if not seen.before[-1].healthy:
        yield Violation("overview", f"before the fault, it shows {seen.before[-1]}")
    if not any(map(expected.is_named, seen.during)):
        yield Violation("cause", f"expected {expected.causes}, but saw {seen.during[-1]}")
    allowed = (*expected.causes, *expected.effects, *expected.lingering)
    false_alarms = {
        alert.name: alert
        for overview in (*seen.during, *seen.after)
        for alert in overview.alerts
        if (alert.grave or alert.matches(*CHECKED_WARNINGS)) and not alert.matches(*allowed)
    }
    for alert in false_alarms.values():
        yield Violation("false alarm", str(alert))
    if not expected.is_over(seen.after[-1]):
        yield Violation("overview", f"after the fault, it still shows {seen.after[-1]}")


def check_visits(
    visits: Sequence[Visit], explanation: str, affected: Container[str]
) -> Iterator[Violation]:
    """Check that the cause and the page of an affected order are close to the overview."""
    near = visits[:MAX_CLICKS]
    if not any(re.search(explanation, visit.link) for visit in near):
        yield Violation("clicks to cause", f"no link says {explanation!r}: followed {visits}")
    elif not any(visit.heading in affected for visit in near):
        yield Violation("clicks to order", f"no page is an affected order's: followed {visits}")
