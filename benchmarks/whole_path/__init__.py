"""The path from an HTTP request through an outbox and Kafka to a row of the consumer."""
