"""Transactional producer that sends the records and offsets of one branch."""
