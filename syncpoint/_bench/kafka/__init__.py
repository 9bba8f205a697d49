"""Benchmarks of transfers from a database to a Kafka topic."""
