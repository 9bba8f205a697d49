"""`syncpoint demo`: crashes and their recovery, shown on real servers.

`main` runs the three scenarios in `crashes`, then `saga_scenario`, and then a report with and
without snapshots. `environment` provides two databases and a Kafka `topic`, which is omitted if no
broker can be started. `kill` stops one of the programs in `apps` at a crash point and kills it.
Every printed number is read from the servers; an unexpected result ends the demo with exit code 1.

`dashboard` and `cluster` run the same programs under load, with the daemons of `processes`.
`dev` and `dev_config` implement `syncpoint dev`, which runs the servers for a user's own programs.
"""

from __future__ import annotations
