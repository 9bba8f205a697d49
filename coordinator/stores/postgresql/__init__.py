"""A PostgreSQL database as a store for the decision log."""
