"""Decision log in Consul, shared by processes on many machines."""

from __future__ import annotations

from syncpoint.coordinator.log.consul.log import ConsulLog

__all__ = ["ConsulLog"]
