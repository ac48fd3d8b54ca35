#!/usr/bin/env bash
# pgJDBC: clients on all nodes keep running their prepared statements while columns are added.
source "$(dirname "$0")/common.sh"

phase alter
timeout 300 java -cp /usr/share/java/postgresql.jar "$here/PgJdbc.java" "${ports[@]}"
expect 'SELECT sum(visits) = (SELECT count(*) FROM log), sum(added5) FROM pages' 't|15'
