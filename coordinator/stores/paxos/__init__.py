"""A store for the decision log that is replicated by Paxos over several PostgreSQL databases.

`messages` defines slots, ballots and the primary. *Notes* are the highest positions that each
database is known to have reached; `proposer` uses them to detect a database that was restored from
a backup.
"""
