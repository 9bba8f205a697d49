"""Time each interface on a small and a large input, beside its plainest equivalent.

    python -m benchmarks.interfaces --interfaces lock snapshot

One synchronous client uses default settings, on servers with fsync on and without network delay.
The log is in the first of two PostgreSQL databases. The two sides of a row take turns, and its
ratio is the median of the rounds' ratios. Each module's docstring describes its plain side.
"""

from __future__ import annotations

import argparse
from importlib import import_module
from statistics import median

from benchmarks.interfaces.comparison import Comparison, create_databases
from syncpoint.participants.postgres.embedded import EmbeddedServer

INTERFACES = ("service", "lock", "snapshot", "enqueue", "django_handler", "mysql", "command")


def print_row(interface: str, comparison: Comparison, rounds: int) -> None:
    samples = [(comparison.plain(), comparison.syncpoint()) for _ in range(rounds + 1)]
    del samples[0]  # opens the connections
    plain, ours = (1000 * median(side) for side in zip(*samples, strict=True))
    ratio = median(ours / plain for plain, ours in samples)
    cells = interface, comparison.input, f"{plain:.2f}", f"{ours:.2f}", f"{ratio:.1f}"
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=INTERFACES)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print("| interface | input | plain, ms | Syncpoint, ms | ratio |\n" + "|---" * 5 + "|")
    with EmbeddedServer() as server:
        for interface in options.interfaces:
            module = import_module(f"benchmarks.interfaces.{interface}")
            with module.set_up(*create_databases(server, interface)) as comparisons:
                for comparison in comparisons:
                    print_row(interface, comparison, options.rounds)


if __name__ == "__main__":
    main()
