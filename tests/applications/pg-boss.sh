#!/usr/bin/env bash
# pg-boss, a job queue for Node.js: creates its schema and queues, and processes jobs with workers on all nodes.
source "$(dirname "$0")/common.sh"

install_node pg-boss@10
cp "$here/pg-boss.js" .
phase work
timeout 300 node pg-boss.js "${ports[@]}"
expect "SELECT count(*) FROM pgboss.job WHERE name = 'mail' AND state = 'completed'" 60
