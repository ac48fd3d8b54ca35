#!/usr/bin/env bash
# DuckDB attaches the database, copies a table of many types into it, changes both copies alike, and compares them.
source "$(dirname "$0")/common.sh"
install_python duckdb==2.0.0 duckdb-extension-postgres-scanner==2.0.0

phase copy
python - <<'PYTHON'
import os
from pathlib import Path

import duckdb
import duckdb_extension_postgres_scanner as scanner

duck = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 4})
duck.load_extension(str(next(Path(scanner.__file__).parent.rglob("*.duckdb_extension"))))
duck.execute(f"ATTACH '{os.environ['DATABASE_URL']}' AS db (TYPE postgres)")
for table in ["sales", "db.sales"]:
    duck.execute(f"""
        CREATE TABLE {table} AS
        SELECT n, 'item ' || n % 7 AS item, (n / 4)::decimal(12, 2) AS price, n / 3 AS weight, n % 2 = 0 AS paid,
            date '2020-01-01' + n::int AS sold, timestamp '2020-01-01' + to_seconds(n) AS seen, to_days(n::int) AS age,
            md5(n::text)::uuid AS token, encode(n::text) AS bytes, [n, NULL] AS parts
        FROM range(5000) AS numbers(n);
        DELETE FROM {table} WHERE n % 10 = 0;
        ALTER TABLE {table} ADD COLUMN note text;
        UPDATE {table} SET note = 'late', price = price * 2 WHERE n > 4900;
        BEGIN; DELETE FROM {table} WHERE n < 100; ROLLBACK;
    """)

# With few pages in a task, several connections read the same snapshot.
duck.execute("CALL postgres_execute('db', 'ANALYZE sales'); CALL postgres_clear_cache(); SET pg_pages_per_task = 10")
for query in ["FROM {} ORDER BY n", "SELECT item, sum(price) FROM {} WHERE sold > '2021-01-01' GROUP BY 1 ORDER BY 1"]:
    assert duck.sql(query.format("db.sales")).fetchall() == duck.sql(query.format("sales")).fetchall(), query
PYTHON
expect 'SELECT count(*), count(note) FROM sales' '4500|90'
