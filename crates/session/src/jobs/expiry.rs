//! Deletes the rows of a table that have expired by its `ttl_column`.
//!
//! One search finds many expired rows, and short transactions then delete them by their addresses. They are ordinary
//! statements of the table's owner, so cascades, triggers and the change log see them.
//!
//! Invariant: a row is deleted only if it has expired under the options that the table has while the DELETE holds its
//! lock.

use super::internal::{Parameter, run_text};
use super::rounds::{WorkTime, next_round};
use crate::session::SqlSession;
use crate::shared::EngineShared;
use atoll_model::datetime::calendar::DAY;
use atoll_model::{Catalog, Error, ErrorKind, Lifetime, RelationId, Result, SqlType, Value};
use atoll_ports::scheduler;
use atoll_ports::session::Session as _;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use atoll_query::names;
use atoll_sql::syntax::quote_identifier;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The kind of job in `atoll.jobs`.
pub(super) const JOB: &str = "expiry";

/// The pause after a search is this many times its duration, within the bounds below. It limits the cost of a table
/// without an index.
const PAUSE_PER_SEARCH_TIME: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(3600);

/// A session keeps the stand-ins for only some 50,000 addresses.
const MAX_FOUND_ROWS: usize = 20_000;
const BATCH_ROWS: usize = 500;
/// The number of failed transactions after which a round no longer divides batches to find the rows that fail.
const MAX_SPLITS: u32 = 40;

/// Runs while the table's rows expire and this node is the coordinator.
pub(super) async fn run(engine: Weak<EngineShared>, id: RelationId, job: JobHandle) {
    let mut delay = Duration::ZERO;
    let mut work_time = WorkTime::default();
    while let Some(engine) = next_round(&engine, delay).await {
        let Some(expiry) = Expiry::of(&engine.cluster.catalog(), id) else { return };
        job.set_name(&expiry.table);
        let mut round = Round { engine: &engine, expiry, search_time: Duration::ZERO, splits: 0, failure: None };
        let result = Box::pin(round.delete_expired()).await;
        let pause = (work_time.record(round.search_time) * PAUSE_PER_SEARCH_TIME).clamp(MIN_PAUSE, MAX_PAUSE);
        delay = job.record_round(result, pause);
    }
}

/// Everything that decides which rows of a table are deleted, and by whom.
#[derive(PartialEq)]
struct Expiry {
    id: RelationId,
    /// The quoted, qualified name.
    table: String,
    owner: String,
    /// The quoted name.
    column: String,
    ty: SqlType,
    lifetime: Lifetime,
}

impl Expiry {
    fn of(catalog: &Catalog, id: RelationId) -> Option<Expiry> {
        let table = catalog.tables().get(&id)?;
        let (column, lifetime) = table.expiry()?;
        let (schema, name) = names::qualified(catalog, &table.name);
        Some(Expiry {
            id,
            table: format!("{}.{}", quote_identifier(schema), quote_identifier(name)),
            owner: catalog.security().owner_of(id).to_owned(),
            column: quote_identifier(&column.name).into_owned(),
            ty: column.ty.clone(),
            lifetime,
        })
    }

    /// Returns the latest expired value. It has the column's type, so that an index serves the comparison.
    fn cutoff(&self, now: i64) -> Parameter {
        let micros = self.lifetime.cutoff(now);
        match self.ty {
            SqlType::Date => (SqlType::Date, Value::Date(micros.div_euclid(DAY) as i32)),
            SqlType::Timestamp(_) => (SqlType::Timestamp(None), Value::Timestamp(micros)),
            _ => (SqlType::TimestampTz(None), Value::TimestampTz(micros)),
        }
    }
}

/// One attempt to delete all expired rows.
struct Round<'a> {
    engine: &'a Arc<EngineShared>,
    expiry: Expiry,
    /// The duration of the latest search that has succeeded.
    search_time: Duration,
    splits: u32,
    /// The first error of a deletion. The round continues with the other rows.
    failure: Option<Error>,
}

impl Round<'_> {
    async fn delete_expired(&mut self) -> Result<()> {
        let Some(now) = self.engine.clock.now() else { return Ok(()) };
        let cutoff = self.expiry.cutoff(now);
        let Expiry { id, owner, table, .. } = &self.expiry;
        let mut session =
            SqlSession::internal_with(self.engine, owner, *id, &format!("expiry of {table}"), |settings| {
                settings.isolate_owners();
                // A batch holds the locks of its other rows while it waits for one.
                settings.set("lock_timeout", Some("1s"))
            })?;
        // The rows that could not be deleted, which a later search finds first.
        let mut kept = 0;
        while self.is_current() {
            let found = self.search(&mut session, &cutoff, kept).await?;
            for batch in found.chunks(BATCH_ROWS) {
                delay_point("expiry: between the search and a deletion").await;
                kept += batch.len().saturating_sub(self.delete_parts(&mut session, &cutoff, batch).await?);
            }
            if found.len() < MAX_FOUND_ROWS {
                break;
            }
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    fn is_current(&self) -> bool {
        let cluster = &self.engine.cluster;
        cluster.is_cluster_coordinator()
            && Expiry::of(&cluster.catalog(), self.expiry.id).as_ref() == Some(&self.expiry)
    }

    /// Returns the addresses of expired rows.
    async fn search(&mut self, session: &mut SqlSession, cutoff: &Parameter, skipped: usize) -> Result<Vec<Value>> {
        let Expiry { table, column, .. } = &self.expiry;
        let sql = format!("SELECT ctid FROM {table} WHERE {column} <= $1 LIMIT {MAX_FOUND_ROWS} OFFSET {skipped}");
        // Statistics overestimate the expired rows. A policy that would hide some must cause an error instead.
        let switches = ["enable_seqscan", "row_security"];
        switches.iter().try_for_each(|name| session.set_setting(name, "off"))?;
        let started_at = Instant::now();
        let result = run_text(session, &sql, std::slice::from_ref(cutoff)).await;
        let ended = session.sync(result.is_err()).await;
        let rows = result?.rows;
        ended?;
        self.search_time = started_at.elapsed();
        switches.iter().try_for_each(|name| session.set_setting(name, "on"))?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// Deletes a batch. If that fails, deletes its halves, so that one row does not keep the others. Returns the number
    /// of deleted rows.
    async fn delete_parts(&mut self, session: &mut SqlSession, cutoff: &Parameter, batch: &[Value]) -> Result<usize> {
        let mut deleted = 0;
        let mut parts = vec![batch];
        while let Some(part) = parts.pop().filter(|_| self.is_current()) {
            let started_at = Instant::now();
            match self.delete(session, cutoff, part).await {
                Ok(count) => deleted += count,
                Err(error) if !may_depend_on_rows(&error) => return Err(error),
                Err(_) if part.len() > 1 && self.splits < MAX_SPLITS => {
                    self.splits += 1;
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                Err(error) => self.failure = self.failure.take().or(Some(error)),
            }
            scheduler::pace(started_at.elapsed()).await;
        }
        Ok(deleted)
    }

    async fn delete(&self, session: &mut SqlSession, cutoff: &Parameter, addresses: &[Value]) -> Result<usize> {
        let Expiry { table, column, .. } = &self.expiry;
        // An update may have extended a row's life since the search. IS TRUE keeps the plan from reading all expired
        // rows through the column's index. With ANY instead of IN, each row would be compared with every address.
        let sql = format!("DELETE FROM {table} WHERE ctid IN (SELECT unnest($2::tid[])) AND ({column} <= $1) IS TRUE");
        let addresses = (SqlType::Array(Box::new(SqlType::Text)), Value::Array(addresses.to_vec()));
        let result = run_text(session, &sql, &[cutoff.clone(), addresses]).await;
        let is_current = self.is_current();
        let ended = session.sync(result.is_err() || !is_current).await;
        if !is_current {
            return Ok(0);
        }
        let count = result?.count;
        ended.map(|()| count as usize)
    }
}

/// Returns false for an error that other rows would have too.
fn may_depend_on_rows(error: &Error) -> bool {
    let sqlstate = error.kind().sqlstate();
    error.kind() != ErrorKind::Internal && !["08", "25", "42", "57"].iter().any(|class| sqlstate.starts_with(class))
}
