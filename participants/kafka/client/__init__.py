"""Minimal Kafka protocol client: connections, metadata, requests and codecs."""
