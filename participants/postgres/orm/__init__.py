"""SQLAlchemy integration; imported only when SQLAlchemy is used."""
