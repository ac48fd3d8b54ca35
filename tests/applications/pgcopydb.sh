#!/usr/bin/env bash
# pgcopydb copies a database with one object of each kind into another, in parallel and from one snapshot.
source "$(dirname "$0")/common.sh"

# A default partition cannot have its own unique index, which pgcopydb would create.
psql -Xq -v ON_ERROR_STOP=1 -c 'CREATE ROLE reader' -c 'CREATE DATABASE copied' -f "$here/../clients/every_object.sql" \
    -c 'DROP TABLE pt2' -c "SELECT lo_from_bytea(7, 'abc')" >/dev/null
target=postgresql://$PGUSER@$PGHOST:${ports[0]}/copied
pgcopydb clone --source "$DATABASE_URL" --target "$target" --dir "$work/pgcopydb" >pgcopydb.log 2>&1

# Each dump has its own random key.
dump() { pg_dump "$1" | grep -v 'restrict '; }
diff <(dump "$DATABASE_URL") <(dump "$target")
PGDATABASE=copied expect 'SELECT count(*), lo_get(7) FROM pt' '1|\x616263'
