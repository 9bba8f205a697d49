"""Find the sagas that this worker should run: enqueued, scheduled and abandoned ones."""
