"""The two-phase commit protocol on PostgreSQL: branches, votes and completion."""
