//! The scheduler's statements on the tables of the extension.
//!
//! Invariant: the jobs come from a table that belongs to the extension and to a superuser, because its owner decides as
//! which roles they run.

use super::agenda::Job;
use super::run::{Claim, Outcome};
use crate::jobs::internal::{Parameter, StatementOutput, run_text, time};
use crate::session::SqlSession;
use crate::shared::{EngineShared, MAX_CLOCK_SKEW_MICROS};
use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, DatabaseId, Error, ErrorKind, RelationId, RelationName, Result, Row, SqlType, Value, clock,
};
use atoll_ports::session::Session as _;
use atoll_query::cron::{self, Schedule};
use std::collections::BTreeMap;
use std::sync::Arc;

/// `cron.add_job` has the same limit.
const MAX_JOBS: usize = 10_000;
/// The number of runs in the history of all jobs.
const MAX_RUN_DETAILS: i64 = 100_000;

const READ_JOBS: &str = "
    SELECT jobid, j.schedule, c.schedule, c.claimed
    FROM (SELECT jobid, schedule FROM cron.job WHERE active AND $1) j FULL JOIN cron.job_claim c USING (jobid)
    LIMIT $2";
const RESET_CLAIM: &str = "
    INSERT INTO cron.job_claim AS c VALUES ($1, $2, $3)
    ON CONFLICT (jobid) DO UPDATE
    SET schedule = $2, claimed = CASE WHEN c.claimed > $4 THEN $3 ELSE greatest(c.claimed, $3) END
    RETURNING claimed";
const REMOVE_CLAIM: &str = "DELETE FROM cron.job_claim WHERE jobid = $1";
const CLAIM: &str = "UPDATE cron.job_claim SET claimed = $2 WHERE jobid = $1 AND claimed < $2 RETURNING schedule";
const READ_JOB: &str = "
    SELECT username, database, command, nodename FROM cron.job WHERE jobid = $1 AND schedule = $2 AND active";
const DEACTIVATE: &str = "UPDATE cron.job SET active = false WHERE jobid = $1 AND username = $2";
/// A dump restores the jobs, then the history, and last the sequences. Until then, a new run would take the ID of a
/// restored one, so it is not recorded.
const RECORD_START: &str = "
    INSERT INTO cron.job_run_details (jobid, job_pid, username, database, command, status, start_time)
    SELECT $1, $2, $3, $4, $5, 'running', $6 WHERE (SELECT is_called FROM cron.jobid_seq)
    ON CONFLICT DO NOTHING RETURNING runid";
const RECORD_END: &str = "
    UPDATE cron.job_run_details SET status = $2, return_message = $3, end_time = $4
    WHERE runid = (SELECT runid FROM cron.job_run_details WHERE runid = $1 FOR UPDATE SKIP LOCKED)";
const FAIL_ABANDONED_RUNS: &str = "
    UPDATE cron.job_run_details SET status = 'failed', return_message = 'server restarted'
    WHERE runid IN (
        SELECT runid FROM cron.job_run_details WHERE status NOT IN ('succeeded', 'failed') AND runid <> ALL ($1)
        LIMIT 10000 FOR UPDATE SKIP LOCKED)";
const DELETE_OLD_RUNS: &str = "
    DELETE FROM cron.job_run_details WHERE runid IN (
        SELECT runid
        FROM (SELECT runid, row_number() OVER (PARTITION BY jobid ORDER BY runid DESC) AS age_in_job,
                  row_number() OVER (ORDER BY runid DESC) AS age
              FROM cron.job_run_details) runs
        WHERE (age_in_job > $2 OR age > $3) AND runid <> ALL ($1)
        LIMIT 10000)";

/// A session for those statements.
pub(super) struct Tables(SqlSession);

impl Tables {
    pub(super) fn open(
        engine: &Arc<EngineShared>,
        catalog: &Catalog,
        extension: RelationId,
        database: DatabaseId,
    ) -> Result<Tables> {
        let schema = catalog.extensions().get(&extension).map(|own| own.name.schema());
        let is_trusted = |name: &str| {
            let schema = schema.filter(|schema| catalog.schemas().name_of(*schema) == cron::SCHEMA);
            schema.and_then(|schema| catalog.table(RelationName::new(schema, name))).is_some_and(|table| {
                catalog.extension_members().get(&table.id).is_some_and(|member| member.extension == extension)
                    && catalog.roles().is_superuser(catalog.security().owner_of(table.id))
            })
        };
        if let Some(name) = ["job", "job_claim", "job_run_details"].into_iter().find(|name| !is_trusted(name)) {
            let message = format!("table \"cron.{name}\" must belong to extension \"pg_cron\" and to a superuser");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        let session = SqlSession::internal_with(engine, BOOTSTRAP_ROLE, extension, "pg_cron scheduler", |settings| {
            settings.set_database(database);
            settings.set("search_path", Some("pg_catalog, pg_temp"))?;
            settings.set("lock_timeout", Some("1s"))
        });
        session.map(Tables)
    }

    /// Returns the active jobs by their IDs. A job that is new, active again or rescheduled is due only after `start`.
    pub(super) async fn active_jobs(&mut self, are_enabled: bool, start: i64, now: i64) -> Result<BTreeMap<i64, Job>> {
        // The claims of removed jobs count too.
        let parameters = [(SqlType::Bool, Value::Bool(are_enabled)), integer(2 * MAX_JOBS as i64)];
        let rows = self.commit(READ_JOBS, &parameters).await?.rows;
        // A claim from a clock that was ahead must not suspend its job.
        let latest = now + MAX_CLOCK_SKEW_MICROS;
        let mut jobs = BTreeMap::new();
        for row in rows {
            let [Value::Int8(id), written, claimed_for, claimed] = &row[..] else { return Err(altered_table()) };
            let Value::Text(written) = written else {
                self.commit(REMOVE_CLAIM, &[integer(*id)]).await?;
                continue;
            };
            // Only a write that has bypassed the table's trigger can have stored an invalid schedule.
            let Ok(schedule) = Schedule::parse(written) else { continue };
            let claimed = match (claimed_for, claimed) {
                (Value::Text(own), Value::TimestampTz(claimed)) if own == written && *claimed <= latest => *claimed,
                _ => {
                    let parameters = [integer(*id), text(written), time(start), time(latest)];
                    match first_value(self.commit(RESET_CLAIM, &parameters).await?) {
                        Some(Value::TimestampTz(claimed)) => claimed,
                        _ => return Err(altered_table()),
                    }
                }
            };
            jobs.insert(*id, Job { schedule, claimed });
        }
        Ok(jobs)
    }

    /// Claims a time of a job and records the start of its run, in one transaction. Returns `None` if that time has
    /// been claimed before, or the job has changed.
    pub(super) async fn claim(&mut self, job: i64, due: i64, process_id: i32, records: bool) -> Result<Option<Claim>> {
        let result = self.write_claim(job, due, process_id, records).await;
        self.end(result).await
    }

    async fn write_claim(&mut self, job: i64, due: i64, process_id: i32, records: bool) -> Result<Option<Claim>> {
        let claimed = run_text(&mut self.0, CLAIM, &[integer(job), time(due)]).await?;
        let Some(schedule) = first_value(claimed) else { return Ok(None) };
        let rows: Vec<Row> = run_text(&mut self.0, READ_JOB, &[integer(job), (SqlType::Text, schedule)]).await?.rows;
        let Some(row) = rows.first() else { return Ok(None) };
        let [Value::Text(role), Value::Text(database), Value::Text(command), Value::Text(host)] = &row[..] else {
            return Err(altered_table());
        };
        let mut run = None;
        if records {
            let process_id = (SqlType::Int4, Value::Int4(process_id));
            let parameters = [integer(job), process_id, text(role), text(database), text(command), time(clock::now())];
            if let Some(Value::Int8(id)) = first_value(run_text(&mut self.0, RECORD_START, &parameters).await?) {
                run = Some(id);
            }
        }
        let [role, database, command, host] = [role, database, command, host].map(String::clone);
        Ok(Some(Claim { job, run, process_id, role, database, command, host }))
    }

    pub(super) async fn deactivate(&mut self, job: i64, role: &str) -> Result<()> {
        self.commit(DEACTIVATE, &[integer(job), text(role)]).await.map(drop)
    }

    pub(super) async fn record_end(&mut self, outcome: &Outcome) -> Result<()> {
        let Some(run) = outcome.run else { return Ok(()) };
        let status = if outcome.has_succeeded { "succeeded" } else { "failed" };
        let parameters = [integer(run), text(status), text(&outcome.message), time(outcome.ended_at)];
        self.commit(RECORD_END, &parameters).await.map(drop)
    }

    /// Fails the unfinished runs other than `open`, and deletes the oldest runs. Returns the number of changed rows.
    pub(super) async fn clean_up(&mut self, open: &[i64], max_per_job: i64) -> Result<u64> {
        let open =
            (SqlType::Array(Box::new(SqlType::Int8)), Value::Array(open.iter().copied().map(Value::Int8).collect()));
        let failed = self.commit(FAIL_ABANDONED_RUNS, std::slice::from_ref(&open)).await?.count;
        let deleted =
            self.commit(DELETE_OLD_RUNS, &[open, integer(max_per_job), integer(MAX_RUN_DETAILS)]).await?.count;
        Ok(failed + deleted)
    }

    /// Runs a statement in a transaction of its own.
    async fn commit(&mut self, sql: &str, parameters: &[Parameter]) -> Result<StatementOutput> {
        let result = run_text(&mut self.0, sql, parameters).await;
        self.end(result).await
    }

    async fn end<T>(&mut self, result: Result<T>) -> Result<T> {
        let ended = self.0.sync(result.is_err()).await;
        result.and_then(|value| ended.map(|()| value))
    }
}

fn first_value(output: StatementOutput) -> Option<Value> {
    output.rows.into_iter().flatten().next()
}

fn integer(value: i64) -> Parameter {
    (SqlType::Int8, Value::Int8(value))
}

fn text(value: &str) -> Parameter {
    (SqlType::Text, Value::Text(value.to_owned()))
}

fn altered_table() -> Error {
    Error::new(ErrorKind::DatatypeMismatch, "the columns of a table of extension \"pg_cron\" have been altered")
}
