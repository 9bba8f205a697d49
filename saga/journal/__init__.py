"""Encoding, reading, exporting and purging of saga journals."""
