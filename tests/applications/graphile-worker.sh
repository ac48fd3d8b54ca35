#!/usr/bin/env bash
# Graphile Worker, a job queue for Node.js: runs its migrations, adds jobs in SQL, and runs workers on all nodes.
source "$(dirname "$0")/common.sh"

install_node graphile-worker@0.16
mkdir tasks
cat >tasks/record.js <<'JAVASCRIPT'
module.exports = async ({ n }, { job, query }) => {
  if (n % 10 === 0 && job.attempts === 1) throw new Error("the first attempt fails");
  await query("INSERT INTO done VALUES ($1)", [n]);
};
JAVASCRIPT

phase migrate
graphile-worker --schema-only
psql -Xq -c 'CREATE TABLE done (n int)'
phase work
for port in "${ports[@]}"; do
    graphile-worker --jobs 2 --connection "postgresql://$PGUSER@$PGHOST:$port/$PGDATABASE" >>"worker$port.log" 2>&1 &
done
psql -Xq -v ON_ERROR_STOP=1 >/dev/null <<'SQL'
SELECT graphile_worker.add_job('record', json_build_object('n', n), queue_name => CASE WHEN n > 40 THEN 'q' || n % 3 END)
FROM generate_series(1, 60) n;
SELECT graphile_worker.add_job('record', job_key => 'once', run_at => now() + '1 hour') FROM generate_series(1, 2);
SQL
eventually expect 'SELECT key, revision FROM graphile_worker.jobs' 'once|1'
expect "SELECT key FROM graphile_worker.remove_job('once')" once
expect 'SELECT count(*), count(DISTINCT n) FROM done' '60|60'
