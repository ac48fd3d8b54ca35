//! The result cache, which reuses query results while the data that they were computed from is unchanged.
//!
//! Invariant: a cached result is returned only to a statement that sees the same version of every fragment that was
//! read, so it equals the result of running the query. The one exception is a change made in an external database
//! without going through Atoll, which becomes visible when the result's TTL expires.

use super::result_encoding::{CachedResult, CachedRows, decode, encode, hash};
use arrow_array::RecordBatch;
use atoll_model::{CatalogVersion, Result, Roles, Row, Value, clock};
use atoll_ports::cluster::{ReadTracking, Transaction};
use atoll_ports::services::CacheServer;
use atoll_ports::session::Execution;
use atoll_query::access::Identity;
use atoll_query::cache::Cache;
use atoll_query::row::AuthorizedPlan;
use atoll_query::rows::number;
use atoll_sql::syntax::redact;
use futures::{StreamExt, TryStreamExt, stream};
use metrics::counter;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// A single result may use at most the cache capacity divided by this number.
const MAX_ENTRY_FRACTION: u64 = 16;

/// Approximate overhead of an entry in bytes: a fixed amount, plus an amount for each fragment that was read.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
const FRAGMENT_OVERHEAD_BYTES: usize = 64;

/// A cache lookup for a query that accepts a result younger than `ttl`.
pub(crate) struct CacheLookup {
    pub(crate) key: ResultKey,
    pub(crate) ttl: Duration,
    /// The external cache server, if one is used instead of process memory, and the query's key there.
    pub(crate) server: Option<(Arc<dyn CacheServer>, String)>,
}

/// The identity of a query execution in the cache.
#[derive(PartialEq, Eq, Hash, Debug)]
pub(crate) struct ResultKey {
    pub(crate) sql: Arc<str>,
    /// The parameter types and values in `Debug` format. Different parameters always produce different strings.
    pub(crate) params: String,
    pub(crate) identity: Identity,
    /// The key of the current role.
    pub(crate) role: String,
    pub(crate) catalog: CatalogVersion,
}

/// The result cache, with least-recently-used eviction.
pub(crate) struct ResultCache {
    entries: Cache<ResultKey, CachedResult>,
    max_entry_bytes: u64,
    /// The time of the last clear. Older results are ignored.
    cleared_at: AtomicI64,
    /// A random ID for this incarnation of the process.
    pub(crate) incarnation: u64,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl ResultCache {
    /// Creates a cache that holds at most `capacity` bytes.
    pub(crate) fn new(capacity: u64) -> Self {
        let entries = Cache::weighted(capacity, |key: &ResultKey, result: &CachedResult| {
            let variable_bytes = key.sql.len() + key.params.len() + result.fragments.len() * FRAGMENT_OVERHEAD_BYTES;
            u32::try_from(result.bytes + (variable_bytes + ENTRY_OVERHEAD_BYTES) as u64).unwrap_or(u32::MAX)
        });
        ResultCache {
            entries,
            max_entry_bytes: capacity / MAX_ENTRY_FRACTION,
            cleared_at: AtomicI64::new(0),
            incarnation: rand::random(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    pub(crate) fn clear(&self) {
        self.cleared_at.store(clock::now(), Ordering::Relaxed);
        self.entries.clear();
    }

    /// Returns the cache statistics: entries, bytes, hits and misses.
    pub(crate) fn stats_row(&self) -> Row {
        let (entries, bytes) = self.entries.size();
        let numbers = [entries, bytes, self.hits.load(Ordering::Relaxed), self.misses.load(Ordering::Relaxed)];
        numbers.map(number).into()
    }

    /// Lists the results cached in this process for the users that `is_visible` accepts: user, query, bytes and
    /// creation time.
    pub(crate) fn entries(&self, roles: &Roles, is_visible: impl Fn(&str) -> bool) -> Vec<Row> {
        let row = |(key, result): (Arc<ResultKey>, Arc<CachedResult>)| {
            let user = Value::Text(roles.name_of(&key.role).to_owned());
            let sql = Value::Text(redact(&key.sql).into_owned());
            vec![user, sql, number(result.bytes), Value::TimestampTz(result.created_at)]
        };
        self.entries.entries().filter(|(key, _)| is_visible(roles.name_of(&key.role))).map(row).collect()
    }

    /// Returns the cached result for a lookup, unless it has expired or a fragment that it read has changed.
    pub(crate) async fn find(
        &self,
        lookup: &CacheLookup,
        txn: &dyn Transaction,
        plan: AuthorizedPlan<'_>,
    ) -> Result<Option<Execution>> {
        txn.start_recording_reads();
        let candidate = match &lookup.server {
            Some((server, text)) => {
                let bytes = server.get(hash(text.as_bytes())).await;
                bytes.and_then(|bytes| decode(text, &bytes, &txn.catalog())).map(Arc::new)
            }
            None => self.entries.get(&lookup.key),
        };
        // The entry may have been stored by a session with a longer TTL.
        let candidate = candidate.filter(|result| {
            u128::from(clock::now().abs_diff(result.created_at)) < lookup.ttl.as_micros()
                && result.created_at > self.cleared_at.load(Ordering::Relaxed)
        });
        if let Some(result) = candidate
            && txn.versions(&result.fragments).await?.as_ref() == Some(&result.versions)
        {
            self.hits.fetch_add(1, Ordering::Relaxed);
            counter!("atoll_cache_hits_total").increment(1);
            let columns = plan.columns.clone();
            return Ok(Some(match &result.rows {
                CachedRows::Batches(schema, batches) => {
                    let schema = schema.clone();
                    let stream = batch_stream(batches.clone()).boxed();
                    Execution::Batches { columns, schema, stream, tag: "SELECT" }
                }
                CachedRows::Values(rows) => Execution::Rows { columns, rows: rows.clone(), tag: "SELECT" },
            }));
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        counter!("atoll_cache_misses_total").increment(1);
        Ok(None)
    }

    /// Stores a statement's result unless it is too large, and returns it.
    pub(crate) async fn store(
        &self,
        lookup: CacheLookup,
        txn: &dyn ReadTracking,
        execution: Execution,
    ) -> Result<Execution> {
        Ok(match execution {
            Execution::Batches { columns, schema, mut stream, tag } => {
                let mut batches = vec![];
                let mut bytes = 0;
                while let Some(batch) = stream.try_next().await? {
                    bytes += batch.get_array_memory_size() as u64;
                    batches.push(batch);
                    if bytes > self.max_entry_bytes {
                        let stream = batch_stream(batches).chain(stream).boxed();
                        return Ok(Execution::Batches { columns, schema, stream, tag });
                    }
                }
                self.insert(lookup, txn, CachedRows::Batches(schema.clone(), batches.clone()), bytes).await;
                Execution::Batches { columns, schema, stream: batch_stream(batches).boxed(), tag }
            }
            Execution::Rows { columns, rows, tag } => {
                let bytes = rows.iter().flatten().map(Value::size).sum::<usize>() as u64;
                if bytes <= self.max_entry_bytes {
                    self.insert(lookup, txn, CachedRows::Values(rows.clone()), bytes).await;
                }
                Execution::Rows { columns, rows, tag }
            }
            other => other,
        })
    }

    async fn insert(&self, lookup: CacheLookup, txn: &dyn ReadTracking, rows: CachedRows, bytes: u64) {
        let created_at = clock::now();
        let fragments = txn.recorded_reads();
        // The statement has already succeeded, so an error here only skips caching.
        let Ok(Some(versions)) = txn.versions(&fragments).await else { return };
        let result = CachedResult { rows, fragments, versions, created_at, bytes };
        let Some((server, text)) = lookup.server else { return self.entries.insert(lookup.key, Arc::new(result)) };
        if let Some(bytes) = encode(&text, &result) {
            server.put(hash(text.as_bytes()), bytes, lookup.ttl).await;
        }
    }
}

fn batch_stream(batches: Vec<RecordBatch>) -> impl futures::Stream<Item = Result<RecordBatch>> + Send + 'static {
    stream::iter(batches.into_iter().map(Ok))
}
