#!/usr/bin/env bash
# Liquibase: applies a changelog, copies the schema through a generated one, compares the two, and rolls back.
source "$(dirname "$0")/common.sh"

# Releases from 4.30 on send analytics.
install_node liquibase@4.28
PATH=$cache/node_modules/liquibase/dist/liquibase:$PATH
server=jdbc:postgresql://$PGHOST:$PGPORT
export LIQUIBASE_SHOW_BANNER=false JAVA_OPTS=-XX:TieredStopAtLevel=1
export LIQUIBASE_COMMAND_URL=$server/$PGDATABASE LIQUIBASE_COMMAND_USERNAME=$PGUSER
cat >changelog.yaml <<'END'
databaseChangeLog:
  - changeSet:
      id: create
      author: ann
      changes:
        - createSequence: {sequenceName: tickets, startValue: 100, incrementBy: 5}
        - createTable:
            tableName: users
            remarks: The customers
            columns:
              - column: {name: id, type: int, autoIncrement: true, constraints: {primaryKey: true}}
              - column: {name: name, type: varchar(20), constraints: {nullable: false, unique: true}}
        - createTable:
            tableName: orders
            columns:
              - column: {name: user_id, type: int, constraints: {references: users(id), foreignKeyName: buyer}}
              - column: {name: total, type: "decimal(12, 2)", defaultValueNumeric: 0}
        - createView: {viewName: names, selectQuery: SELECT name FROM users}
  - changeSet:
      id: change
      author: ann
      changes:
        - addColumn: {tableName: orders, columns: [column: {name: details, type: jsonb}]}
        - renameColumn: {tableName: orders, oldColumnName: total, newColumnName: amount}
        - createIndex: {tableName: orders, indexName: by_amount, columns: [column: {name: amount, descending: true}]}
END

phase migrate
liquibase update --changelog-file=changelog.yaml
expect 'SELECT count(*) FROM databasechangelog' 2

phase copy
liquibase generate-changelog --changelog-file=generated.yaml
psql -Xqc 'CREATE DATABASE copied'
liquibase update --changelog-file=generated.yaml --url="$server/copied"
liquibase diff --reference-url="$server/copied" --reference-username="$PGUSER" --output-file=diff.txt
grep -q 'Changed Column(s): NONE' diff.txt
if grep -E '^(Missing|Unexpected|Changed) ' diff.txt | grep -Ev 'NONE|Catalog'; then exit 1; fi
PGDATABASE=copied expect "SELECT nextval('tickets'), obj_description('users'::regclass), 'by_amount'::regclass,
    (SELECT confrelid::regclass FROM pg_constraint WHERE conname = 'buyer'), count(*) FROM names" \
    '100|The customers|by_amount|users|0'

phase revert
liquibase rollback-count --count=2 --changelog-file=changelog.yaml
expect "SELECT count(*), to_regclass('users') IS NULL FROM databasechangelog" '0|t'
