"""An open branch: the transactional producer of its records and offsets, and its vote."""
