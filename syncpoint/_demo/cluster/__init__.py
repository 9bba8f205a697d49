"""`syncpoint demo --cluster`: automatic recovery, whichever process is killed.

`scenario` kills each component in turn and reports the effect. `processes` runs the coordinators
and the service, `load` is that service, and `monitor` observes the cluster.
"""

from __future__ import annotations
