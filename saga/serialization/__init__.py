"""Encoding of arguments, results, event values and exceptions."""
