"""Tests that need a Docker engine. Run them with `pytest -m docker`."""
