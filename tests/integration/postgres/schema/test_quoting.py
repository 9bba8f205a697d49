"""The server reads quoted names and values as they were given."""

from __future__ import annotations

import psycopg
import pytest

from syncpoint.coordinator.stores.postgresql import quoting

TEXTS = ["plain", "it's", 'a "name"', "back\\slash\\", "Björk 🎵", "two\nlines", "{NULL, $$} --"]


@pytest.mark.parametrize("conforming", ["on", "off"])
@pytest.mark.parametrize("text", TEXTS)
def test_quoted_text_stays_text(database, conforming, text):
    in_ascii = quoting.escape_literal, quoting.hex_text, quoting.ascii_text
    array = quoting.quote_literal("{" + quoting.quote_array_element(text) + "}")
    with psycopg.connect(database) as connection:
        connection.execute(f"SET standard_conforming_strings = {conforming}")
        for quote in quoting.quote_literal, *in_ascii:
            assert connection.execute(f"SELECT {quote(text)}").fetchone() == (text,)
        for quote in quoting.quote_identifier, quoting.escape_identifier:
            assert connection.execute(f"SELECT 1 AS {quote(text)}").description[0].name == text
        arrays = f"SELECT {array}::text[], {quoting.quote_text_array([text])}"
        assert connection.execute(arrays).fetchone() == ([text], [text])
    assert all(quote(text).isascii() for quote in (*in_ascii, quoting.escape_identifier))
