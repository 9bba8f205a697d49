"""SQL statements of the commit protocol and the interpretation of their responses. No I/O."""
