"""Decide when a saga or step may run: worker slots, limits, priorities and threads."""
