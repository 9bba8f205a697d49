"""Benchmarks of three-step sagas."""
