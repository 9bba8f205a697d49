"""`syncpoint demo --cluster`: automatic recovery, whichever process is killed.

`scenario` kills each component in turn and reports the effect, and `load` is the service.
"""

from __future__ import annotations
