"""`syncpoint bench`: throughput and latency of Syncpoint against hand-written baselines.

`runner` measures the parts in `transfers`, `log`, `sagas`, `kafka` and `mysql`. A case is one
implementation of the shared `workload`, and `cases` selects which ones run. `stats` interleaves the
rounds and computes medians and ratios, and `report` prints them with the performance targets.
`delay_proxy` simulates a round-trip time.
"""

from __future__ import annotations
