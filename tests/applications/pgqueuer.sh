#!/usr/bin/env bash
# PgQueuer, a job queue for Python: installs and inspects its schema, enqueues jobs, and runs workers on all nodes.
source "$(dirname "$0")/common.sh"

install_python pgqueuer==1.6.0 asyncpg==0.32.0
client() { timeout 600 python "$here/pgqueuer-client.py" "$1" "${ports[@]}"; }

phase install
pgq install
pgq verify --expect present
pgq upgrade --plan 2>&1 | tee plan.log
grep -q 'already up to date' plan.log
phase enqueue
client enqueue
expect "SELECT count(*) FROM pgqueuer WHERE status = 'queued'" 3000
phase work
client work
expect 'SELECT count(*) FROM pgqueuer' 0
phase report
client report
expect 'SELECT count(*) FROM pgqueuer_log WHERE NOT aggregated' 0
