#!/usr/bin/env bash
# Takes the sample database Pagila from PostgreSQL to Atoll and back, and compares the schemas and the rows.
#
# Input: PAGILA (a checkout of github.com/devrimgunduz/pagila), and POSTGRES (the URL of a scratch server's superuser
# "postgres", without a database). The databases pagila_before and pagila_after on that server are replaced.
[[ ${PAGILA:-} && ${POSTGRES:-} ]] || { echo 'pagila: skipped, because PAGILA or POSTGRES is not set' && exit 77; }
pagila=$(realpath "$PAGILA")
source "$(dirname "$0")/common.sh"

for database in pagila_before pagila_after; do
    psql -Xq "$POSTGRES/postgres" -c "DROP DATABASE IF EXISTS $database" -c "CREATE DATABASE $database"
done
psql -Xq -v ON_ERROR_STOP=1 "$POSTGRES/pagila_before" -f "$pagila/pagila-schema.sql" -f "$pagila/pagila-data.sql" >/dev/null

psql -Xq -c 'CREATE ROLE postgres SUPERUSER'
pg_dump --format=custom "$POSTGRES/pagila_before" | pg_restore --exit-on-error --dbname="$DATABASE_URL"
eventually expect "SELECT count(DISTINCT member) FROM atoll.replicas JOIN atoll.group_members ON group_name = site
    WHERE table_name LIKE '%rental'" 3
# pg_dump 17 and later set a timeout that earlier servers do not know.
pg_dump | grep -v '^SET transaction_timeout' | psql -Xq -v ON_ERROR_STOP=1 "$POSTGRES/pagila_after" >/dev/null

contents() {
    { pg_dump --schema-only "$1" && pg_dump --data-only "$1" | sort; } | grep -Ev '^\\(un)?restrict '
}
contents "$POSTGRES/pagila_before" >before.sql
contents "$POSTGRES/pagila_after" >after.sql
diff before.sql after.sql
