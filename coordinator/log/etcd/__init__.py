"""Decision log in etcd, shared by processes on many machines.

`kv.store` lists the keys. Their approximate sizes in etcd's file, for planning its quota:

    a decision with two branches    360 bytes for `retention`
    its completion and deletion     120 bytes until compaction, ten minutes at most
    an idempotency key              650 bytes for `key_retention`, with a short call
    the id of a purged saga         340 bytes for `saga_id_retention`

With default retention, the largest recommended quota of 8 GB holds about 120 keys a second.
"""

from __future__ import annotations

from .log import EtcdLog

__all__ = ["EtcdLog"]
