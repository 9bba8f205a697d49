"""A store for the decision log that is replicated by Paxos over several PostgreSQL databases."""
