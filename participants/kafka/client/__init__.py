"""Minimal Kafka protocol client: connections, metadata, requests, responses and codecs."""
