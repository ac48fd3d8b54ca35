//! The result cache, which reuses query results while the data that they were computed from is unchanged.
//!
//! Invariant: a cached result is returned only to a statement that sees the same version of every fragment that was
//! read, so it equals the result of running the query. The one exception is a change made in an external database
//! without going through Atoll, which becomes visible when the result's TTL expires.

use super::SqlSession;
use super::bound::{Bound, Kind};
use super::cache_entry::{decode, encode, hash};
use super::dependence::tells_time;
use crate::clock;
use crate::privileges::Identity;
use atoll_model::{Catalog, CatalogVersion, Result, Row, SiteEngine, Value};
use atoll_ports::cluster::{FragmentRef, Transaction, Version};
use atoll_ports::services::CacheServer;
use atoll_ports::session::{Execution, Prepared, ResultColumn};
use atoll_ports::site::{Isolation, ReadConsistency};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use futures::{StreamExt, TryStreamExt, stream};
use metrics::counter;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// A single result may use at most the cache capacity divided by this number.
const LARGEST: u64 = 16;

/// Approximate overhead of an entry in bytes: a fixed amount, plus an amount for each fragment that was read.
const ALWAYS: usize = 1024;
const EACH_FRAGMENT: usize = 64;

/// A cache lookup for a query that accepts a result younger than `ttl`.
pub(super) struct Question {
    key: Key,
    lives: Duration,
    /// The external cache server, if one is used instead of process memory, and the query's key there.
    server: Option<(Arc<dyn CacheServer>, String)>,
}

/// The identity of a query execution in the cache.
#[derive(PartialEq, Eq, Hash, Debug)]
struct Key {
    sql: Arc<str>,
    /// The parameter types and values in debug format, which differs whenever they do.
    params: String,
    who: Identity,
    catalog: CatalogVersion,
}

pub(super) struct Answer {
    pub(super) rows: Rows,
    /// The fragments that were read to compute the result.
    pub(super) read: Vec<FragmentRef>,
    pub(super) versions: Vec<Version>,
    /// The creation time in microseconds since the Unix epoch.
    pub(super) made: i64,
    pub(super) bytes: u64,
}

pub(super) enum Rows {
    Batches(SchemaRef, Vec<RecordBatch>),
    Values(Vec<Row>),
}

/// The caching policy that a statement's tables imply.
#[derive(Clone, Copy)]
pub(crate) struct Lifetime {
    /// The shortest `cache_ttl` of the tables, or `None` if one of them has none.
    of_tables: Option<Duration>,
    /// True if the statement reads from an external database.
    asks_database: bool,
}

/// A statement's caching policy, memoized for one catalog.
pub(crate) type Lifetimes = Mutex<Option<(Arc<Catalog>, Option<Lifetime>)>>;

/// The result cache, with least-recently-used eviction.
pub(super) struct Cache {
    answers: moka::sync::Cache<Key, Arc<Answer>>,
    largest: u64,
    /// The time of the last clear. Older results are ignored.
    cleared: AtomicI64,
    /// A random ID for this incarnation of the process.
    run: u64,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl Cache {
    /// Creates a cache that holds at most `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        let answers = moka::sync::Cache::builder()
            .max_capacity(capacity)
            .weigher(|question: &Key, answer: &Arc<Answer>| {
                let known = question.sql.len() + question.params.len() + answer.read.len() * EACH_FRAGMENT;
                u32::try_from(answer.bytes + (known + ALWAYS) as u64).unwrap_or(u32::MAX)
            })
            .build();
        Cache {
            answers,
            largest: capacity / LARGEST,
            cleared: AtomicI64::new(0),
            run: rand::random(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    pub(super) fn clear(&self) {
        self.cleared.store(clock::now(), Ordering::Relaxed);
        self.answers.invalidate_all();
    }

    /// Returns the cache statistics: entries, bytes, hits and misses.
    pub(super) fn row(&self) -> Row {
        self.answers.run_pending_tasks();
        let numbers = [
            self.answers.entry_count(),
            self.answers.weighted_size(),
            self.hits.load(Ordering::Relaxed),
            self.misses.load(Ordering::Relaxed),
        ];
        numbers.map(crate::rows::number).into()
    }

    /// Lists the results cached in this process for the users that `is_visible` accepts: user, query, bytes and
    /// creation time.
    pub(super) fn answers(&self, may: impl Fn(&str) -> bool) -> Vec<Row> {
        let row = |(key, answer): (Arc<Key>, Arc<Answer>)| {
            let [user, sql] = [&key.who.current_user, &key.sql].map(|text| Value::Text(text.to_string()));
            vec![user, sql, crate::rows::number(answer.bytes), Value::TimestampTz(answer.made)]
        };
        self.answers.iter().filter(|(key, _)| may(&key.who.current_user)).map(row).collect()
    }

    /// Returns the cached result for a lookup, if it is what the statement would compute now.
    pub(super) async fn find(
        &self,
        question: &Question,
        txn: &dyn Transaction,
        columns: &[ResultColumn],
    ) -> Result<Option<Execution>> {
        txn.note_reads();
        let found = match &question.server {
            Some((server, text)) => {
                let bytes = server.get(hash(text.as_bytes())).await;
                bytes.and_then(|bytes| decode(text, &bytes, &txn.catalog())).map(Arc::new)
            }
            None => self.answers.get(&question.key),
        };
        // The entry may have been stored by a session with a longer TTL.
        let found = found.filter(|answer| {
            u128::from(clock::now().abs_diff(answer.made)) < question.lives.as_micros()
                && answer.made > self.cleared.load(Ordering::Relaxed)
        });
        if let Some(answer) = found
            && txn.versions(&answer.read).await?.as_ref() == Some(&answer.versions)
        {
            self.hits.fetch_add(1, Ordering::Relaxed);
            counter!("atoll_cache_hits_total").increment(1);
            let columns = columns.to_vec();
            return Ok(Some(match &answer.rows {
                Rows::Batches(schema, batches) => {
                    let (schema, stream) = (schema.clone(), given(batches.clone()).boxed());
                    Execution::Batches { columns, schema, stream, tag: "SELECT" }
                }
                Rows::Values(rows) => Execution::Rows { columns, rows: rows.clone(), tag: "SELECT" },
            }));
        }
        self.misses.fetch_add(1, Ordering::Relaxed);
        counter!("atoll_cache_misses_total").increment(1);
        Ok(None)
    }

    /// Stores a statement's result unless it is too large, and returns it.
    pub(super) async fn keep(&self, question: Question, txn: &dyn Transaction, found: Execution) -> Result<Execution> {
        Ok(match found {
            Execution::Batches { columns, schema, mut stream, tag } => {
                let (mut batches, mut bytes) = (vec![], 0);
                while let Some(batch) = stream.try_next().await? {
                    bytes += batch.get_array_memory_size() as u64;
                    batches.push(batch);
                    if bytes > self.largest {
                        let stream = given(batches).chain(stream).boxed();
                        return Ok(Execution::Batches { columns, schema, stream, tag });
                    }
                }
                self.insert(question, txn, Rows::Batches(schema.clone(), batches.clone()), bytes).await;
                Execution::Batches { columns, schema, stream: given(batches).boxed(), tag }
            }
            Execution::Rows { columns, rows, tag } => {
                let bytes = rows.iter().flatten().map(Value::size).sum::<usize>() as u64;
                if bytes <= self.largest {
                    self.insert(question, txn, Rows::Values(rows.clone()), bytes).await;
                }
                Execution::Rows { columns, rows, tag }
            }
            other => other,
        })
    }

    async fn insert(&self, question: Question, txn: &dyn Transaction, rows: Rows, bytes: u64) {
        let (made, read) = (clock::now(), txn.noted_reads());
        // The statement has already succeeded, so an error here only skips caching.
        let Ok(Some(versions)) = txn.versions(&read).await else { return };
        let answer = Answer { rows, read, versions, made, bytes };
        let Some((server, text)) = question.server else { return self.answers.insert(question.key, Arc::new(answer)) };
        if let Some(bytes) = encode(&text, &answer) {
            server.put(hash(text.as_bytes()), bytes, question.lives).await;
        }
    }
}

fn given(batches: Vec<RecordBatch>) -> impl futures::Stream<Item = Result<RecordBatch>> + Send + 'static {
    stream::iter(batches.into_iter().map(Ok))
}

impl SqlSession {
    /// Returns the cache lookup for a statement, or `None` if the statement is not cacheable.
    pub(super) fn question(
        &self,
        txn: &dyn Transaction,
        bound: &Bound,
        prepared: &Prepared,
        params: &[Value],
    ) -> Result<Option<Question>> {
        let own = self.settings.cache_ttl();
        let catalog = txn.catalog();
        let is_query = matches!(&bound.kind, Kind::Query) || matches!(&bound.kind, Kind::Keyed(plan) if plan.reads());
        if own.is_some_and(|own| own.is_zero())
            || own.is_none() && catalog.cache_ttls.is_empty()
            || !is_query
            || bound.locks
            || bound.shares
            || txn.options().isolation != Isolation::ReadCommitted
            // A committed write may not be visible at every site yet.
            || txn.options().read_consistency == ReadConsistency::Site
            || txn.has_writes()
            || params.iter().any(|value| matches!(value, Value::Text(text) if tells_time(text)))
        {
            return Ok(None);
        }
        let Some(lifetime) = self.lifetime(&catalog, bound)? else { return Ok(None) };
        // A key lookup at an embedded site is as fast as the cache.
        let is_quick = matches!(bound.kind, Kind::Keyed(_)) && !lifetime.asks_database;
        let Some(lives) = own.or(lifetime.of_tables).filter(|_| !is_quick) else { return Ok(None) };
        let key = Key {
            sql: prepared.sql.clone(),
            params: format!("{:?} {params:?}", bound.param_types),
            who: self.identity().clone(),
            catalog: catalog.version,
        };
        let Some(site) = catalog.service_of(SiteEngine::Redis) else {
            return Ok(Some(Question { key, lives, server: None }));
        };
        // Versions of fragments in external databases restart with the process, so the key includes the incarnation.
        let run = lifetime.asks_database.then_some(self.engine.cache.run);
        let text = format!("{} {} {run:?} {key:?}", env!("CARGO_PKG_VERSION"), key.who.zone.name());
        Ok(Some(Question { key, lives, server: Some((self.engine.outside.services()?.cache(site)?, text)) }))
    }

    fn lifetime(&self, catalog: &Arc<Catalog>, bound: &Bound) -> Result<Option<Lifetime>> {
        if let Some((of, known)) = &*bound.lifetimes.lock()
            && Arc::ptr_eq(of, catalog)
        {
            return Ok(*known);
        }
        let found = match bound.statement.as_ref() {
            crate::pg::parse::Statement::Sql(ast) if matches!(**ast, Ast::Query(_)) => self.dependence(catalog, ast)?,
            _ => None,
        };
        let lifetime = found.map(|on| {
            let lives = |id| catalog.cache_ttls.get(id).copied().map(Duration::from_secs);
            let is_database = |site| catalog.sites.get(site).is_some_and(|site| site.engine != SiteEngine::Embedded);
            let tables = on.tables.iter().filter_map(|id| catalog.tables.get(id));
            Lifetime {
                of_tables: on.tables.iter().map(lives).min().flatten(),
                asks_database: tables
                    .flat_map(|table| &table.fragments)
                    .flat_map(|fragment| &fragment.replicas)
                    .any(is_database),
            }
        });
        *bound.lifetimes.lock() = Some((catalog.clone(), lifetime));
        Ok(lifetime)
    }
}
