"""Connections that user code holds during a global transaction."""
