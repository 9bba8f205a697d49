"""Decision log in ZooKeeper, shared by processes on many machines."""

from __future__ import annotations

from syncpoint.coordinator.log.zookeeper.log import ZooKeeperLog

__all__ = ["ZooKeeperLog"]
