"""Deterministic execution of saga functions."""
