"""freezegun for a process that has imported the whole suite."""

from __future__ import annotations

from functools import partial

import freezegun

# freezegun reads every attribute of every module. One of testcontainers connects to Docker.
freeze_time = partial(freezegun.freeze_time, ignore=["testcontainers"])
