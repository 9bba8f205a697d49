"""ZooKeeper as a store for the decision log."""
