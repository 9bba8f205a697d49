"""The query for the sources of the application's functions that may have written in a branch."""

# Only a volatile function can write. A body in standard SQL is stored as a parse tree.
from __future__ import annotations

READ_SOURCES = """\
SELECT lower(proname), CASE WHEN prosrc <> '' THEN prosrc
    ELSE substring(pg_catalog.pg_get_functiondef(oid) FROM ' LANGUAGE .*') END
FROM pg_catalog.pg_proc WHERE lower(proname) IN ({}) AND provolatile = 'v'
    AND pronamespace <> 'pg_catalog'::regnamespace
    AND pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"""
