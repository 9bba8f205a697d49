"""Two-phase commit on Kafka transactions: tokens, completion and transactional ids."""
