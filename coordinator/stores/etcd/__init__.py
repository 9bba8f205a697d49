"""A minimal etcd client for the replicated decision log and its membership."""

from __future__ import annotations
