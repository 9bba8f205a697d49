"""The programs of the long tests that run on both the source and a recorded release."""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_9_0, ROOT, install_release, run


@pytest.mark.parametrize(
    "module",
    [
        "tests.faults.crash.fork_server",
        "tests.faults.torture.client",
        "tests.faults.torture.failover.client",
        "tests.faults.torture.soak.services.host",
        "tests.integration.programs.worker",
    ],
)
def test_program_can_be_imported_on_a_release(module, tmp_path):
    release = install_release(RELEASE_0_9_0)
    program = f"import {module}, syncpoint; print(syncpoint.__file__)"
    assert run(release, "-c", program, cwd=tmp_path, programs=ROOT).startswith(str(release))
