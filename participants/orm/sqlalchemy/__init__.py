"""The SQLAlchemy integration. The docstring of the parent package describes its files."""
