"""Programs that measure Syncpoint. `docs/performance.md` has their commands and results."""
