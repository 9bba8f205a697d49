"""Distributed locks with fencing tokens, by which resources and commits reject a stale holder.

A *ticket* is the id of one acquisition, and its timestamp is the fencing token; see `rules`. The
log stores a lock as a `KeyAttempt`, whose `transaction` is the ticket and whose `member` is the
holder.
"""
