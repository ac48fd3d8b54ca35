#!/usr/bin/env bash
# Procrastinate, a task queue for Python whose logic is in PL/pgSQL: applies its schema, and runs workers on all nodes.
source "$(dirname "$0")/common.sh"

install_python 'procrastinate==3.*' 'psycopg[binary]'
cat >tasks.py <<'PYTHON'
import procrastinate
import psycopg

app = procrastinate.App(connector=procrastinate.PsycopgConnector())


@app.task(name="record", retry=2, pass_context=True)
def record(context, n):
    if n % 10 == 0 and context.job.attempts == 0:
        raise RuntimeError("the first attempt fails")
    with psycopg.connect() as connection:
        connection.execute("INSERT INTO done VALUES (%s)", [n])


def defer():
    with app.open():
        record.batch_defer(*({"n": n} for n in range(40)))
        for n in range(40, 60):
            record.configure(lock=f"lock{n % 3}", priority=n % 2).defer(n=n)
        later = record.configure(queueing_lock="once", schedule_in={"hours": 1})
        job = later.defer(n=-1)
        try:
            later.defer(n=-1)
        except procrastinate.exceptions.AlreadyEnqueued:
            assert app.job_manager.cancel_job_by_id(job)
PYTHON
export PYTHONPATH=$work PROCRASTINATE_APP=tasks.app

phase migrate
procrastinate schema --apply
procrastinate healthchecks
psql -Xq -c 'CREATE TABLE done (n int)'
phase work
for port in "${ports[@]}"; do
    PGPORT=$port procrastinate worker --concurrency 2 >>"worker$port.log" 2>&1 &
done
eventually expect 'SELECT count(*) FROM procrastinate_workers' 3
python -c 'import tasks; tasks.defer()'
eventually expect 'SELECT status, count(*) FROM procrastinate_jobs GROUP BY 1 ORDER BY 1' $'succeeded|60\ncancelled|1'
expect 'SELECT count(*), count(DISTINCT n) FROM done' '60|60'
expect "SELECT count(*) FROM procrastinate_events WHERE type = 'deferred_for_retry'" 6
