"""Benchmarks of the decision log: alone, shared by processes, and after long use."""
