"""Benchmarks of transfers across two databases."""
