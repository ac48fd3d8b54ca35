"""Runs statements in DuckDB. Each line of standard input is one as a JSON string, and gets one line of JSON back."""

import importlib.resources
import json
import os
import sys
import time

import duckdb


def run(connection: duckdb.DuckDBPyConnection, sql: str) -> dict[str, object]:
    started = time.perf_counter()
    try:
        rows = connection.execute(sql).fetchall()
    except duckdb.Error as error:
        return {"Err": str(error)}
    milliseconds = (time.perf_counter() - started) * 1000
    texts = [[None if value is None else str(value) for value in row] for row in rows]
    return {"Ok": {"milliseconds": milliseconds, "rows": texts}}


def main(database: str, *extensions: str) -> None:
    # DuckDB's progress bars must not mix with the replies.
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    connection = duckdb.connect(database, config={"autoinstall_known_extensions": False})
    # These two settings give the queries the meaning that they have in PostgreSQL.
    connection.execute("SET integer_division = true; SET default_null_order = 'nulls_last_on_asc_first_on_desc'")
    for name in extensions:
        package = importlib.resources.files(f"duckdb_extension_{name}")
        connection.load_extension(f"{package}/extensions/v{duckdb.__version__}/{name}.duckdb_extension")
    for line in sys.stdin:
        print(json.dumps(run(connection, json.loads(line))), file=replies, flush=True)
    connection.close()


main(*sys.argv[1:])
