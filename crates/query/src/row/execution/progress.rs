//! Counts the rows that a long query or change reads on any node and with either executor, for `atoll.progress`.
//!
//! The query only counts, as under EXPLAIN ANALYZE. The total is estimated when the view is read.
//!
//! Invariants:
//! - A query that is expected to be short is not counted, because counted requests cannot share a batch with those of
//!   other sessions.
//! - A statement counts only its own reads. Its locks, writes and nested statements are set [aside](work::aside). A
//!   nested statement has its own counts, which the view shows unless an enclosing statement has any.

use crate::access::RunningQuery;
use crate::row::bound::choices::Choices;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::state::context::RunContext;
use crate::schema::{Source, is_embedded};
use atoll_model::{Result, clock};
use atoll_ports::cluster::Cluster;
use atoll_ports::progress::{PhaseReport, WorkKind, WorkReport};
use atoll_ports::session::Execution;
use atoll_ports::work::{self, Chain};
use atoll_sql::algebra::{self, Expr, Path, Reach, Relation, Scan};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The estimated time in microseconds from which a query is counted although its last run was short.
const MIN_COUNTED_COST: f64 = 100_000.0;

/// The factor by which the rows must exceed the total to disprove it. Statistics are not exact.
const MAX_EXCESS_FACTOR: f64 = 1.25;

/// The progress of one run of a query, or of one attempt of a change.
pub(crate) struct QueryProgress {
    plan: Arc<RowPlan>,
    program: Arc<Program>,
    cluster: Arc<dyn Cluster>,
    /// In microseconds since the Unix epoch.
    started_at: i64,
    last_run_at: AtomicI64,
    chain: Chain,
    /// The rows that reports have taken from the chain.
    taken_rows: AtomicU64,
}

impl QueryProgress {
    /// Registers a query with its session. Returns `None` if it is probably short, or if its caller counts its rows.
    pub(crate) fn start(plan: &Arc<RowPlan>, program: &Arc<Program>, cx: &RunContext) -> Option<Arc<Self>> {
        let is_short = plan.planning.choices != Choices::Several
            || (plan.is_likely_short() && program.estimate.cost.total < MIN_COUNTED_COST);
        if is_short || plan.sources.scans == 0 || plan.sources.stored_tables().next().is_none() || work::is_counted() {
            return None;
        }
        let started_at = clock::now();
        let progress = Arc::new(QueryProgress {
            plan: plan.clone(),
            program: program.clone(),
            cluster: cx.cluster.clone(),
            started_at,
            last_run_at: AtomicI64::new(started_at),
            chain: Chain::selective(),
            taken_rows: AtomicU64::new(0),
        });
        let query: Arc<dyn RunningQuery> = progress.clone();
        cx.session.register_query(Arc::downgrade(&query));
        Some(progress)
    }

    /// Counts the rows that a run and the stream of its result read.
    pub(crate) async fn count_execution(self: Arc<Self>, run: BoxFuture<'_, Result<Execution>>) -> Result<Execution> {
        let execution = count(Some(&*self), run).await?;
        let Execution::Batches { columns, schema, stream, tag } = execution else { return Ok(execution) };
        Ok(Execution::Batches { columns, schema, stream: count_stream(Some(self), stream), tag })
    }

    fn enter<T>(&self, poll: impl FnOnce() -> T) -> T {
        self.last_run_at.store(clock::now(), Ordering::Relaxed);
        self.chain.enter(poll)
    }

    /// Returns the OID of the query's table, unless it reads several.
    fn only_table(&self) -> Option<u32> {
        let mut tables = self.plan.sources.stored_tables().map(|stored| stored.table.id.0);
        let first = tables.next()?;
        tables.all(|other| other == first).then_some(first)
    }

    /// Estimates the rows that the query reads, if it makes one whole pass over each of its tables.
    fn total_rows(&self) -> Option<u64> {
        let root = &self.program.algebra.root;
        let mut has_limit = false;
        for operator in root.operators() {
            match operator {
                Relation::Limit(input, _) if reads_all_input_first(input) => has_limit = true,
                Relation::Limit(..) | Relation::Recursion(_) => return None,
                _ => {}
            }
        }
        let mut rows = 0;
        for (scan, conditions) in algebra::scans(root) {
            // A sort need not read ahead if its input is already in order.
            if has_limit && scan.paths.iter().any(|path| !path.order.keys.is_empty()) {
                return None;
            }
            rows += self.rows_of_whole_scan(scan, &conditions)?;
        }
        Some(rows)
    }

    /// Returns `None` for a scan that may skip rows or repeat, and for one whose rows an external database filters.
    fn rows_of_whole_scan(&self, scan: &Scan, conditions: &[&Expr]) -> Option<u64> {
        let stored = self.plan.sources.find_stored(&scan.table)?;
        let (table, fragments) = match self.plan.source(&scan.table).ok()? {
            Source::Table(table) => (table, &table.fragments[..]),
            Source::Fragment(table, position) => (table, std::slice::from_ref(&table.fragments[*position])),
            Source::Broker(_) | Source::System(_) | Source::Input => return None,
        };
        let bounds = algebra::bounds(scan, conditions, &mut Expr::is_constant);
        let fragmentation_key = table.fragmentation_positions();
        let mut bounded_positions = bounds.iter().filter_map(|bound| stored.visible.get(bound.column));
        let may_prune = fragments.len() > 1 && bounded_positions.any(|position| fragmentation_key.contains(position));
        let may_search = scan.paths.iter().any(Path::is_bounded) || Reach::of(&scan.table, &bounds) != Reach::Table;
        let repeats = scan.rows_per_run.is_some() && scan.hashed_rows.is_none();
        if may_prune || may_search || repeats || scan.sample.is_some() || !is_embedded(&self.plan.catalog, table) {
            return None;
        }
        let sites = self.cluster.sites();
        Some(fragments.iter().map(|fragment| sites.statistics(table, fragment.id).rows).sum())
    }
}

impl RunningQuery for QueryProgress {
    fn started_at(&self) -> i64 {
        self.started_at
    }

    fn last_run_at(&self) -> i64 {
        self.last_run_at.load(Ordering::Relaxed)
    }

    fn report(&self) -> WorkReport {
        let new_rows = self.chain.take_rows();
        let rows = self.taken_rows.fetch_add(new_rows, Ordering::Relaxed) + new_rows;
        // The total lacks the rows of a query that had to start again with the other executor.
        let total_rows = self.total_rows().filter(|total| rows as f64 <= *total as f64 * MAX_EXCESS_FACTOR);
        let phase = PhaseReport {
            name: Some("reading rows".to_owned()),
            micros: u64::try_from(clock::now() - self.started_at).unwrap_or(0),
            rows,
            total_rows: total_rows.unwrap_or(0),
        };
        WorkReport { kind: WorkKind::Statement, relation: self.only_table().unwrap_or(0), phase }
    }
}

/// Counts the rows that a future reads, if its statement reports its progress.
pub(crate) async fn count<F: Future + Unpin>(progress: Option<&QueryProgress>, mut run: F) -> F::Output {
    poll_fn(|context| match progress {
        None => run.poll_unpin(context),
        Some(progress) => progress.enter(|| run.poll_unpin(context)),
    })
    .await
}

/// Like [`count`], for a stream. The query is reported until the stream is dropped.
pub(crate) fn count_stream<T: 'static>(
    progress: Option<Arc<QueryProgress>>,
    mut items: BoxStream<'static, T>,
) -> BoxStream<'static, T> {
    let Some(progress) = progress else { return items };
    stream::poll_fn(move |context| progress.enter(|| items.poll_next_unpin(context))).boxed()
}

/// Returns true if a relation has its first row only after it has read all its input.
fn reads_all_input_first(relation: &Relation) -> bool {
    match relation {
        Relation::Filter(input, _) | Relation::Map(input, _) | Relation::Project(input, _) => {
            reads_all_input_first(input)
        }
        _ => matches!(relation, Relation::Aggregate(..) | Relation::Sort(..)),
    }
}
