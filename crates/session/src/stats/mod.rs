//! Statistics on the statements and endpoints that ran on this node: call counts, durations, and the replicas used.
//!
//! Invariant: a statement's constants are not stored, and statements that differ only in constants share an entry. Only
//! the [`MAX_STATEMENTS`] most recently run statements are retained.

mod calls;
mod history;
mod lock_waits;
mod statement_history;

pub(crate) use lock_waits::LockWaits;

use arrow_array::RecordBatch;
use atoll_model::{
    Catalog, DatabaseId, FragmentId, RelationId, Result, Roles, SiteId, SqlType, Value, clock, hash_values,
};
use atoll_ports::cluster::{ReplicaAccess, Transaction};
use atoll_ports::monitor::StatementKey;
use atoll_ports::session::{BatchStream, Execution};
use atoll_query::access::{FilterColumns, HIDDEN_TEXT, Identity, StatementTotals, Totals};
use atoll_query::row::RowPlan;
use atoll_sql::syntax;
use calls::{Call, CallStats};
use futures::{Stream, StreamExt};
use history::History;
use parking_lot::Mutex;
use statement_history::{MAX_STORED_BYTES, StatementRecorder, shorten};
use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Maximum number of statements tracked.
const MAX_STATEMENTS: usize = 5000;
/// Maximum length in bytes of a statement whose constants are normalized, and of any stored text.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// A database, the key of a role and a normalized text.
type EntryKey = (DatabaseId, String, String);

/// The collector of statement, endpoint and replica statistics.
#[derive(Default)]
pub(crate) struct StatementStats {
    pub(crate) is_disabled: bool,
    statements: Mutex<HashMap<EntryKey, Arc<StatementEntry>>>,
    endpoints: Mutex<BTreeMap<RelationId, CallStats>>,
    /// The number of statements that have read and written each replica.
    replica_counts: Mutex<BTreeMap<(FragmentId, SiteId), [u64; 2]>>,
    pub(crate) history: History,
    pub(crate) statement_history: StatementRecorder,
}

/// The statistics of one statement.
struct StatementEntry {
    key: Arc<StatementKey>,
    stats: CallStats,
    filter_columns: Vec<FilterColumns>,
}

/// Remembers the entry of a bound statement, so that its text is normalized only once.
#[derive(Default)]
pub(crate) struct StatsSlot(Mutex<Weak<StatementEntry>>);

/// One execution of a query or a change.
pub(crate) struct StatementRun<'a> {
    pub(crate) slot: &'a StatsSlot,
    pub(crate) sql: &'a str,
    pub(crate) plan: CallPlan<'a>,
    pub(crate) identity: &'a Identity,
    pub(crate) txn: Option<&'a Arc<dyn Transaction>>,
    /// Receives the replicas that the statement has used.
    pub(crate) replica_usage: Option<&'a ReplicaUsage>,
    pub(crate) started_at: Instant,
    pub(crate) lock_wait: Duration,
}

/// A plan with the parameters of one call.
#[derive(Clone, Copy)]
pub(crate) struct CallPlan<'a> {
    pub(crate) plan: &'a Arc<RowPlan>,
    pub(crate) values: &'a [Value],
    pub(crate) types: &'a [SqlType],
}

impl CallPlan<'_> {
    fn outline(self, now: i64) -> String {
        let parameters = self.plan.parameters(self.values, self.types, now).unwrap_or_default();
        self.plan.outline(&parameters, MAX_STORED_BYTES)
    }
}

impl StatementStats {
    /// Creates the statistics collector. If `enabled` is false, it records nothing.
    pub(crate) fn new(enabled: bool) -> Arc<StatementStats> {
        Arc::new(StatementStats { is_disabled: !enabled, ..StatementStats::default() })
    }

    fn entry_for(&self, key: EntryKey, filter_columns: impl FnOnce() -> Vec<FilterColumns>) -> Arc<StatementEntry> {
        let mut entries = self.statements.lock();
        if entries.len() >= MAX_STATEMENTS && !entries.contains_key(&key) {
            // Evict the least recently run tenth of the entries.
            let mut last_run_times: Vec<i64> = entries.values().map(|entry| entry.stats.last()).collect();
            last_run_times.sort_unstable();
            let oldest = last_run_times[last_run_times.len() / 10];
            entries.retain(|_, entry| entry.stats.last() > oldest);
        }
        let entry = entries.entry(key).or_insert_with_key(|(database, user, text)| {
            let id = hash_values(&[&Value::Text(user.clone()), &Value::Text(text.clone())]).cast_signed();
            let key = Arc::new(StatementKey { id, database: *database, user: user.clone(), text: shorten(text) });
            Arc::new(StatementEntry { key, stats: CallStats::default(), filter_columns: filter_columns() })
        });
        entry.clone()
    }

    /// Resets all statistics except the histories.
    pub(crate) fn clear(&self) {
        // Reset the entries instead of removing them, because running statements would keep updating the removed ones.
        self.statements.lock().values().for_each(|entry| _ = entry.stats.take());
        self.endpoints.lock().clear();
        self.replica_counts.lock().clear();
    }

    /// Removes the statistics of replicas and endpoints that are not in `catalog`.
    pub(crate) fn retain(&self, catalog: &Catalog) {
        self.replica_counts.lock().retain(|(fragment, site), _| {
            let found = catalog.placement().fragment_by_id(*fragment);
            found.is_some_and(|(table, position)| table.fragments[position].all_replicas().any(|own| own == *site))
        });
        self.endpoints.lock().retain(|id, _| catalog.endpoints().contains_key(id));
    }

    /// Returns the statistics of all statements. The text is hidden for users that `is_visible` rejects.
    pub(crate) fn statements(&self, roles: &Roles, is_visible: impl Fn(&str) -> bool) -> Vec<StatementTotals> {
        let totals = |((database, role, normalized_text), entry): (&EntryKey, &Arc<StatementEntry>)| {
            let user = roles.name_of(role);
            let (id, normalized_text, filter_columns) = if is_visible(user) {
                (Some(entry.key.id), normalized_text.clone(), entry.filter_columns.clone())
            } else {
                (None, HIDDEN_TEXT.to_owned(), vec![])
            };
            let totals = entry.stats.totals();
            StatementTotals { id, database: *database, user: user.to_owned(), normalized_text, totals, filter_columns }
        };
        self.statements.lock().iter().map(totals).filter(|statement| statement.totals.calls > 0).collect()
    }

    pub(crate) fn endpoint_totals(&self, endpoint: RelationId) -> Totals {
        self.endpoints.lock().get(&endpoint).map(CallStats::totals).unwrap_or_default()
    }

    pub(crate) fn replica_totals(&self, fragment: FragmentId, site: SiteId) -> [u64; 2] {
        self.replica_counts.lock().get(&(fragment, site)).copied().unwrap_or_default()
    }

    pub(crate) fn record_request(&self, endpoint: RelationId, duration: Duration, failed: bool) {
        if !self.is_disabled {
            self.endpoints
                .lock()
                .entry(endpoint)
                .or_default()
                .add(Call { duration, failed, ..Call::default() }, clock::now());
        }
    }

    /// Records a statement's outcome. A streaming query is recorded when its stream is dropped.
    pub(crate) fn record(self: &Arc<Self>, run: StatementRun<'_>, result: Result<Execution>) -> Result<Execution> {
        if self.is_disabled {
            return result;
        }
        let StatementRun { slot, sql, plan: call_plan, identity, txn, replica_usage, started_at, lock_wait } = run;
        let CallPlan { plan, values, types } = call_plan;
        let crosses_regions = txn.is_some_and(|txn| txn.used_regions().has_distant);
        let call = Call { lock_wait, crosses_regions, ..Call::default() };
        let entry = slot.0.lock().upgrade();
        let entry = entry.unwrap_or_else(|| {
            let filter_columns = || if plan.writes() { Vec::new() } else { plan.filter_columns() };
            let role = plan.definitions.catalog().roles().key_of(&identity.current_user).to_owned();
            let entry = self.entry_for((identity.database, role, normalized_text(sql)), filter_columns);
            *slot.0.lock() = Arc::downgrade(&entry);
            entry
        });
        let mut accesses = txn.map(|txn| txn.take_replica_accesses()).unwrap_or_default();
        let rows = match result {
            Ok(Execution::Batches { columns, schema, stream, tag }) => {
                let stats = self.clone();
                let txn = txn.map(Arc::downgrade);
                let stream = CountingStream {
                    stream,
                    stats,
                    entry,
                    plan: plan.clone(),
                    values: values.to_vec(),
                    types: types.to_vec(),
                    txn,
                    started_at,
                    call,
                    accesses,
                    replica_usage: replica_usage.cloned(),
                }
                .boxed();
                return Ok(Execution::Batches { columns, schema, stream, tag });
            }
            Ok(Execution::Rows { ref rows, .. }) => rows.len() as u64,
            Ok(Execution::Done { rows, .. }) => rows.unwrap_or_default(),
            _ => 0,
        };
        let call = Call { duration: started_at.elapsed(), failed: result.is_err(), rows, ..call };
        self.add(&entry, call_plan, call, &mut accesses);
        if let Some(usage) = replica_usage {
            *usage.lock() = accesses;
        }
        result
    }

    /// Records a failure that belongs to no execution of a query or a change.
    pub(crate) fn record_rejected(&self) {
        if !self.is_disabled {
            self.history.current.add(Call { failed: true, ..Call::default() }, 0);
        }
    }

    fn add(&self, entry: &StatementEntry, plan: CallPlan<'_>, mut call: Call, accesses: &mut Vec<ReplicaAccess>) {
        accesses.sort_unstable();
        accesses.dedup();
        call.fragments = accesses.chunk_by(|a, b| a.fragment == b.fragment).count() as u64;
        accesses.sort_unstable_by_key(|access| access.site);
        call.sites = accesses.chunk_by(|a, b| a.site == b.site).count() as u64;
        call.hash_switches = plan.plan.take_hash_switches();
        let now = clock::now();
        entry.stats.add(call, now);
        // Queries that read only system views are left out of the histories.
        let is_work = call.failed || !accesses.is_empty();
        if is_work || !plan.plan.reads_system_view() {
            self.statement_history.record(&entry.key, call.totals(now), || plan.outline(now));
        }
        if is_work {
            // All threads share these counters, and the history reports neither fragments nor sites.
            self.history.current.add(Call { fragments: 0, sites: 0, ..call }, now);
            let mut replicas = self.replica_counts.lock();
            accesses.iter().for_each(|access| {
                replicas.entry((access.fragment, access.site)).or_default()[usize::from(access.writes)] += 1
            });
        }
    }
}

/// The replicas used by a session's last counted statement.
pub(crate) type ReplicaUsage = Arc<Mutex<Vec<ReplicaAccess>>>;

/// A result stream that records its query's statistics when dropped.
struct CountingStream {
    stream: BatchStream,
    stats: Arc<StatementStats>,
    entry: Arc<StatementEntry>,
    plan: Arc<RowPlan>,
    values: Vec<Value>,
    types: Vec<SqlType>,
    txn: Option<Weak<dyn Transaction>>,
    started_at: Instant,
    call: Call,
    accesses: Vec<ReplicaAccess>,
    replica_usage: Option<ReplicaUsage>,
}

impl Stream for CountingStream {
    type Item = Result<RecordBatch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self.stream.poll_next_unpin(cx);
        match &next {
            Poll::Ready(Some(Ok(batch))) => self.call.rows += batch.num_rows() as u64,
            Poll::Ready(Some(Err(_))) => self.call.failed = true,
            _ => {}
        }
        next
    }
}

impl Drop for CountingStream {
    fn drop(&mut self) {
        // Some scans may have started after the first rows were returned.
        let txn = self.txn.as_ref().and_then(Weak::upgrade);
        self.call.crosses_regions |= txn.as_ref().is_some_and(|txn| txn.used_regions().has_distant);
        let mut accesses = txn.map(|txn| txn.take_replica_accesses()).unwrap_or_default();
        accesses.append(&mut self.accesses);
        let plan = CallPlan { plan: &self.plan, values: &self.values, types: &self.types };
        self.stats.add(&self.entry, plan, Call { duration: self.started_at.elapsed(), ..self.call }, &mut accesses);
        if let Some(usage) = &self.replica_usage {
            *usage.lock() = accesses;
        }
    }
}

/// Returns a statement's text with its constants replaced by parameters.
pub(crate) fn normalized_text(sql: &str) -> String {
    let normalized = if sql.len() <= MAX_TEXT_BYTES { syntax::normalize(sql) } else { None };
    normalized.unwrap_or_else(|| text_before_constants(sql))
}

/// Returns the start of a statement that is not normalized, such as a bulk insert.
fn text_before_constants(sql: &str) -> String {
    let is_number = |pair: &[u8]| pair[1].is_ascii_digit() && !pair[0].is_ascii_alphanumeric() && pair[0] != b'_';
    let constant_offsets =
        [sql.find(['\'', '$']), sql.to_ascii_lowercase().find("values"), sql.as_bytes().windows(2).position(is_number)];
    let end = constant_offsets.into_iter().flatten().min().unwrap_or(sql.len());
    let end = (0..=end.min(MAX_TEXT_BYTES)).rev().find(|offset| sql.is_char_boundary(*offset)).unwrap_or_default();
    format!("{}…", &sql[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalized_text_has_no_constants() {
        assert_eq!(
            normalized_text("SELECT a, 'secret' FROM t WHERE b = 5 AND c = $1 AND d > date '2026-01-01' LIMIT 3"),
            "SELECT a, $2 FROM t WHERE b = $3 AND c = $1 AND d > date $4 LIMIT $5"
        );
        assert_eq!(normalized_text("INSERT INTO t VALUES (1, 'x', NULL)"), "INSERT INTO t VALUES ($1, $2, NULL)");
        let rows = vec!["(1, 'secret')"; 5000].join(", ");
        assert_eq!(normalized_text(&format!("INSERT INTO t (a, b) VALUES {rows}")), "INSERT INTO t (a, b) …");
        assert_eq!(
            normalized_text(&format!("DELETE FROM t2 WHERE a = 4111{}", " ".repeat(MAX_TEXT_BYTES))),
            "DELETE FROM t2 WHERE a =…"
        );
    }

    #[test]
    fn retains_most_recent_statements() {
        let stats = StatementStats::default();
        let catalog = Catalog::initial();
        for n in 0..MAX_STATEMENTS + 1 {
            let key = (DatabaseId::DEFAULT, "atoll".to_owned(), format!("SELECT {n}"));
            stats.entry_for(key, Vec::new).stats.add(Call::default(), n as i64);
        }
        let rows = stats.statements(catalog.roles(), |user| user == "atoll");
        assert!(rows.len() <= MAX_STATEMENTS && rows.len() > MAX_STATEMENTS * 8 / 10, "{}", rows.len());
        let has = |text: String| rows.iter().any(|row| row.normalized_text == text);
        assert!(has(format!("SELECT {MAX_STATEMENTS}")) && !has("SELECT 0".to_owned()));
        let hidden = stats.statements(catalog.roles(), |_| false);
        assert_eq!(hidden.iter().filter(|row| row.normalized_text == "<insufficient privilege>").count(), rows.len());
    }
}
