"""The tables that the text of a MySQL statement reads and writes."""

from __future__ import annotations

import pytest

from syncpoint.participants.mysql.table_names import find_tables


@pytest.mark.parametrize(
    ("statement", "reads", "writes"),
    [
        ("SELECT a, b FROM t WHERE c IN (1, 2) ORDER BY a, b FOR UPDATE", "t", ""),
        (
            "SELECT * FROM `Shop`.`order` AS o, u x LEFT JOIN v ON f(a, b), w",
            "shop.order u v w",
            "",
        ),
        ("SELECT * FROM (t JOIN u USING (a, b)) STRAIGHT_JOIN (SELECT 1 FROM v) d", "t u v", ""),
        ("(SELECT a FROM t) UNION SELECT a FROM shop.values", "t shop.values", ""),
        ("SELECT 'FROM t' /* FROM u */ FROM v USE INDEX (a, b)", "v", ""),
        ("TABLE t", "t", ""),
        ("INSERT IGNORE INTO t (a, b) VALUES (%s, %(b)s), (1, 2)", "", "t"),
        ("INSERT t SET a = 1, b = 2 ON DUPLICATE KEY UPDATE a = VALUES(a), b = 3", "", "t"),
        ("INSERT INTO t SELECT a FROM u ON DUPLICATE KEY UPDATE a = 1, b = 2", "u", "t"),
        ("REPLACE INTO s.t VALUES ((SELECT max(a) FROM t))", "t", "s.t"),
        ("INSERT INTO t VALUES " + "(1), " * 1000 + "((SELECT 1 FROM u))", "u", "t"),
        ("UPDATE LOW_PRIORITY t SET a = EXTRACT(YEAR FROM d), b = 2 WHERE id = 1", "", "t"),
        ("UPDATE t SET a = (SELECT sum(a) FROM u), b = REPLACE(b, 'x', 'y')", "u", "t"),
        ("UPDATE t JOIN u ON t.a = u.a SET t.b = 1", "", "t u"),
        ("WITH c AS (SELECT a FROM u) DELETE FROM t WHERE a IN (SELECT a FROM c)", "u c", "t"),
        ("DELETE x FROM t AS x WHERE a = 1", "", "t"),
        ("LOAD DATA LOCAL INFILE 'f' INTO TABLE t", "", "t"),
        ("INSERT INTO t VALUES (1); SELECT * FROM u", "u", "t"),
        ("SET @total = (SELECT sum(a) FROM t)", "t", ""),
        ("SAVEPOINT a", "", ""),
        ("SELECT ) FROM", "", ""),
    ],
    ids=lambda value: value[:40],
)
def test_find_tables(statement: str, reads: str, writes: str) -> None:
    found = find_tables(statement, "Own")
    assert all("." in name for names in found for name in names)
    shortened = [{name.removeprefix("own.") for name in names} for names in found]
    assert shortened == [set(reads.split()), set(writes.split())]
