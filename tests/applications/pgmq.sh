#!/usr/bin/env bash
# pgmq, a message queue in PL/pgSQL: installs its SQL, and sends and consumes messages on all nodes with its client.
source "$(dirname "$0")/common.sh"

install_python pgmq==1.1.4 'psycopg[binary]==3.3.9'
client() { timeout 600 python "$here/pgmq-client.py" "$1" "${ports[@]}"; }

phase install
client install
expect 'SELECT count(*) FROM pgmq.list_queues()' 3
phase send
client send
phase send-batch
client send-batch
expect "SELECT queue_length, total_messages FROM pgmq.metrics('orders')" '11000|11000'
phase consume
client consume
expect "SELECT count(*), count(DISTINCT message), max(read_ct) FROM pgmq.a_orders" '5500|5500|1'
phase route
client route
expect 'SELECT sum(queue_length) FROM pgmq.metrics_all()' 0
