#!/usr/bin/env bash
# dbt builds and rebuilds seeds, models of each materialization, a snapshot, tests and documentation.
source "$(dirname "$0")/common.sh"
install_python 'dbt-core==1.9.*' 'dbt-postgres==1.9.*'
export DBT_SEND_ANONYMOUS_USAGE_STATS=false DBT_VERSION_CHECK=false

mkdir models seeds snapshots
cat >profiles.yml <<YAML
shop:
  outputs:
    default:
      {type: postgres, host: $PGHOST, port: $PGPORT, user: $PGUSER, pass: '', dbname: $PGDATABASE, schema: dw, threads: 4}
YAML
cat >dbt_project.yml <<'YAML'
name: shop
profile: shop
models:
  shop:
    +persist_docs: {relation: true, columns: true}
    +grants: {select: [analyst]}
    totals: {+materialized: table, +schema: marts, +indexes: [{columns: [customer], unique: true}]}
    merged: {+materialized: incremental, +unique_key: id, +incremental_strategy: merge}
    replaced: {+materialized: incremental, +unique_key: id, +on_schema_change: sync_all_columns}
    stored: {+materialized: materialized_view, +indexes: [{columns: [id]}]}
YAML
cat >models/schema.yml <<'YAML'
models:
  - name: totals
    description: Revenue by customer
    columns:
      - name: customer
        description: The buyer
        data_tests: [unique, not_null, relationships: {to: "ref('staged')", field: customer}]
YAML
cat >snapshots/history.yml <<'YAML'
snapshots:
  - {name: history, relation: "ref('staged')", config: {unique_key: id, strategy: check, check_cols: all}}
YAML
echo "select * from {{ ref('orders') }}" | tee models/{staged,stored}.sql >/dev/null
echo "select * from {{ ref('staged') }}" | tee models/{merged,replaced}.sql >/dev/null
echo "select customer, sum(amount) as total from {{ ref('staged') }} group by 1" >models/totals.sql
psql -Xqc 'CREATE ROLE analyst'

phase build
printf '%s\n' id,customer,amount 1,ann,10 2,bob,20 >seeds/orders.csv
dbt build
phase rebuild
printf '%s\n' id,customer,amount 1,ann,15 2,bob,20 3,ann,5 >seeds/orders.csv
dbt build
for model in merged replaced stored; do
    expect "SELECT sum(amount) FROM dw.$model" 40
done
expect 'SELECT count(*), count(dbt_valid_to) FROM dw.history' '4|1'
dbt build --full-refresh
expect "SELECT total FROM dw_marts.totals WHERE customer = 'ann'" 20
phase document
dbt docs generate
grep -q 'The buyer' target/catalog.json
