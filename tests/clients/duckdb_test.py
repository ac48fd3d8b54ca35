"""DuckDB's postgres extension, which scans and changes rows by their ctid."""

import sys
from pathlib import Path

import duckdb
import duckdb_extension_postgres_scanner
import psycopg

url = sys.argv[1]
server = psycopg.connect(url, autocommit=True)
server.execute("""
    CREATE TABLE numbered (id int PRIMARY KEY, v int);
    INSERT INTO numbered SELECT unnest(ARRAY[-5, 0, 32768, 34464, 65536, 100000, 2147483647]), 0;
    CREATE TABLE named (id uuid PRIMARY KEY, v int);
    INSERT INTO named SELECT md5(n::text)::uuid, n FROM generate_series(1, 2000) n;
    CREATE TABLE keyless (v int);
    INSERT INTO keyless SELECT generate_series(1, 34000);
""")
server.execute("ANALYZE")

duck = duckdb.connect(config={"autoinstall_known_extensions": False})
duck.load_extension(str(next(Path(duckdb_extension_postgres_scanner.__file__).parent.rglob("*.duckdb_extension"))))
duck.execute(f"ATTACH '{url}' AS db (TYPE postgres)")


def rows(sql):
    return duck.execute(sql).fetchall()


duck.execute("DELETE FROM db.numbered WHERE id IN (100000, 0, 32768)")
duck.execute("UPDATE db.numbered SET v = 1 WHERE id <> 34464")
assert rows("FROM db.numbered ORDER BY id") == [(-5, 1), (34464, 0), (65536, 1), (2147483647, 1)]

duck.execute("DELETE FROM db.keyless WHERE v > 33990")
assert rows("SELECT count(*), max(v) FROM db.keyless") == [(33990, 33990)]

# The rows of a table without a key lie beyond its pages, in the second of two ranges.
(pages,) = server.execute("SELECT relpages FROM pg_class WHERE relname = 'keyless'").fetchone()
duck.execute(f"SET pg_pages_per_task = {pages * 2 // 3}")
assert rows("SELECT count(*), max(v) FROM db.keyless") == [(33990, 33990)]

# The scan has one range of blocks, two ranges, or none.
(pages,) = server.execute("SELECT relpages FROM pg_class WHERE relname = 'named'").fetchone()
for setting in ["pg_pages_per_task = 1000", f"pg_pages_per_task = {pages // 2 + 1}", "pg_use_ctid_scan = false"]:
    duck.execute(f"SET {setting}")
    assert rows("SELECT count(*), count(DISTINCT id) FROM db.named") == [(2000, 2000)]

# With more ranges, several connections read the same snapshot.
duck.execute(f"SET pg_use_ctid_scan = true; SET threads = 4; SET pg_pages_per_task = {max(pages // 4, 2)}")
assert rows("SELECT count(*), count(DISTINCT id) FROM db.named") == [(2000, 2000)]
duck.execute("SET pg_use_ctid_scan = false")

# These keys do not fit into a ctid.
duck.execute("DELETE FROM db.named WHERE v <= 300")
duck.execute("UPDATE db.named SET v = -v WHERE v > 1900")
assert server.execute("SELECT count(*), min(v), max(v) FROM named").fetchone() == (1700, -2000, 1900)

print("ok")
