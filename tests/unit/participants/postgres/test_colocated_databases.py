"""Which databases of a coordinator share a server."""

from __future__ import annotations

from syncpoint.participants.postgres.connection.capacity import ColocatedDatabases


def test_databases_on_one_server_are_grouped_but_clones_are_not() -> None:
    servers = {"a": (7, 1), "b": (7, 1), "copy": (7, 2), "late": (7, 3)}
    databases = {name: ColocatedDatabases(size) for size, name in enumerate(servers)}
    for name, database in databases.items():
        database.set_candidates([other for other in databases.values() if other is not database])
        if name != "late":
            database.register(lambda name=name: servers[name])

    def colocated_pool_sizes(name: str) -> list[int]:
        return sorted(database.pool_size for database in databases[name].group)

    assert [colocated_pool_sizes(name) for name in databases] == [[0, 1], [0, 1], [2], [3]]
    servers |= {"a": (7, 3), "b": (7, 3)}  # restarted
    databases["late"].register(lambda: servers["late"])
    assert [colocated_pool_sizes(name) for name in databases] == [
        [0, 1, 3],
        [0, 1, 3],
        [2],
        [0, 1, 3],
    ]
