"""`send(connection=...)`: store outbox records in the transaction of the caller's connection."""
