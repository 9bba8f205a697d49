"""Two-phase commit on Kafka transactions: votes, completion and transactional ids."""
