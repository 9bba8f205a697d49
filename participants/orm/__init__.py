"""The SQLAlchemy and Django integrations, shared by the participants of all SQL databases."""
