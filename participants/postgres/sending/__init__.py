"""Store the rows of an outbox in the transaction of the application's own connection.

Kafka's outbox and the saga outbox (`sagas`) each have a `writer.ConnectionWriter`. `connections`
and `sessions` adapt the caller's object, and `location` verifies that it leads to the right table.
"""
