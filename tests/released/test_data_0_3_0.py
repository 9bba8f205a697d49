"""The present code finishes the hotel's work that 0.3.0 left, and 0.9.0 that of the present."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_3_0 import (
    FINISH,
    LEAVE,
    VARIANTS,
    restore_rooms,
    run_hotel,
)
from tests.released.versions import RELEASE_0_3_0, unpack_data


@pytest.mark.parametrize("variant", VARIANTS)
def test_data_of_0_3_0_is_finished(variant, present, mysql_database, tmp_path):
    folder = unpack_data(tmp_path, RELEASE_0_3_0) / variant
    stored = b"".join(path.read_bytes() for path in folder.glob("log.db*") if path.is_file())
    assert (b"private" in stored) == (variant == "plain")
    rooms = restore_rooms(mysql_database.server, folder)
    assert len(rooms.prepared()) == 3
    assert run_hotel(present, FINISH, folder, rooms) == "done\n"
    assert rooms.prepared() == []


@pytest.mark.long
def test_data_of_0_3_0_is_not_finished_without_its_markers(present, mysql_database, tmp_path):
    folder = unpack_data(tmp_path, RELEASE_0_3_0) / "plain"
    rooms = restore_rooms(mysql_database.server, folder)
    for (branch,) in rooms.query("SELECT branch FROM syncpoint_marker"):
        rooms.query("DELETE FROM syncpoint_marker WHERE branch = %s", [branch])
    with pytest.raises(AssertionError, match=r"(?i)heuristic"):
        run_hotel(present, FINISH, folder, rooms)


@pytest.mark.long
@pytest.mark.parametrize("variant", VARIANTS)
def test_0_9_0_finishes_hotel_of_present_code(variant, v0_9_0, present, mysql_database, tmp_path):
    run_hotel(present, LEAVE, tmp_path / variant, mysql_database)
    assert run_hotel(v0_9_0, FINISH, tmp_path / variant, mysql_database) == "done\n"
    assert mysql_database.prepared() == []
