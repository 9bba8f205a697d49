"""Store the rows of an outbox in the transaction of the application's own connection.

Kafka's outbox and the saga outbox each have a `writer.OutboxWriter`. `connections` and `sessions`
adapt the caller's object, and `location` verifies that it leads to a table that is read.
"""
