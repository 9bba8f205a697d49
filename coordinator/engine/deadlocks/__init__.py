"""Detect deadlocks across databases and services, and abort one transaction of each."""
