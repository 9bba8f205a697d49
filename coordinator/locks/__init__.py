"""Distributed locks with fencing tokens, by which resources and commits reject a stale holder."""
