#!/usr/bin/env bash
# Temporal's schema: applies its migrations, and stores and searches workflows in it. Temporal's server does not run.
#
# Input: TEMPORAL (a checkout of github.com/temporalio/temporal, at v1.31.0 or later).
[[ ${TEMPORAL:-} ]] || { echo 'temporal: skipped, because TEMPORAL does not name a checkout' && exit 77; }
schemas=$(realpath --canonicalize-existing "$TEMPORAL/schema/postgresql/v12") || exit
source "$(dirname "$0")/common.sh"

install_python 'psycopg[binary]==3.3.9'
client() { timeout 600 python "$here/temporal-client.py" "$1" "${ports[@]}"; }

# migrate SCHEMA LAST: applies the files that the manifests of versions 1.0 to 1.LAST list.
migrate() {
    python - "$schemas/$1/versioned" "$2" <<'PYTHON' | psql -Xq -v ON_ERROR_STOP=1
import json, pathlib, sys

for minor in range(int(sys.argv[2]) + 1):
    version = pathlib.Path(sys.argv[1], f"v1.{minor}")
    for name in json.loads((version / "manifest.json").read_text())["SchemaUpdateCqlFiles"]:
        print(f"\\include '{version / name}'")
PYTHON
}

phase migrate
migrate temporal 19
phase migrate-visibility
migrate visibility 14
expect "SELECT count(*), bool_and(indisvalid) FROM pg_index WHERE indrelid = 'executions_visibility'::regclass" \
    "$(($(grep -c '^CREATE INDEX' "$schemas/visibility/schema.sql") + 1))|t"
phase execute
client execute
expect 'SELECT count(*), sum(next_event_id), (SELECT count(*) FROM transfer_tasks) FROM executions' '150|750|0'
phase record
client record
phase search
client search
