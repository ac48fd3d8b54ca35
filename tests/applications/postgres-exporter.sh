#!/usr/bin/env bash
# Prometheus' postgres_exporter collects its default metrics as a member of pg_monitor.
source "$(dirname "$0")/common.sh"

psql -Xqc 'CREATE ROLE exporter LOGIN IN ROLE pg_monitor'
address=$PGHOST:$((first_port + 9))
DATA_SOURCE_NAME="postgresql://exporter@$PGHOST:$PGPORT/$PGDATABASE?sslmode=disable" \
    prometheus-postgres-exporter --web.listen-address="$address" >exporter.log 2>&1 &
eventually curl --fail --silent --output metrics.txt "http://$address/metrics"

for metric in 'pg_up 1' 'pg_exporter_last_scrape_error 0' 'pg_settings_max_connections.* [1-9][0-9]*' \
    'pg_database_size_bytes{datname="app"' 'pg_locks_count{datname="app"' \
    'pg_stat_database_numbackends.*datname="app".* [1-9]' 'pg_stat_activity_count{datname="app".*"active".* [1-9]'; do
    grep "^$metric" metrics.txt >/dev/null || { echo "no metric matches $metric" >&2 && exit 1; }
done
if grep 'level=error' exporter.log; then exit 1; fi
