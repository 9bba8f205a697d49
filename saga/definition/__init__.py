"""Decorators and signatures of steps, compensations and saga functions."""
