"""Participant adapters: one module or package for each kind of transactional resource."""

from __future__ import annotations

if __name__ == "participants":  # Imported from a checkout by the name of release 0.1.0.
    from syncpoint.former import load_package

    load_package(__name__)
