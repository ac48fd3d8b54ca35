//! Uses what the nodes must agree on apart from rows: sequences, transaction IDs, advisory locks and table locks.
//!
//! Most transactions log a row with new values of two sequences. The others insert several rows, for which they draw a
//! block of values. Invariants under test, also across failovers:
//! - No value of a sequence is returned twice, and those of an uncached one ascend in real time.
//! - Two transactions that commit have not held conflicting locks at the same instant.
//! - No transaction ID is assigned twice, and `pg_xact_status` never reports a wrong outcome.

use std::collections::BTreeSet;

use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::application::{Application, Record, Transaction, TransactionId, Window, index_at, integer_at, text_at};
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Outcome, Shape, SharedTable, Verdict, Workload};

const TABLE: &str = "coordination_log";
const BLOCKS: &str = "coordination_blocks";

/// The most rows of an insert into [`BLOCKS`]. It exceeds the cache of a sequence.
const MAX_BLOCK_ROWS: usize = 8;

/// Lower transaction IDs are not unique, and have no status.
const FIRST_XID: i64 = 100_000_000;

/// The number of recent transactions whose status a step asks for, and that of the final check.
const RECENT_STATUSES: usize = 4;
const FINAL_STATUSES: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lock {
    Advisory,
    SharedAdvisory,
    Table,
    /// The lock that every writer has on the table.
    SharedTable,
}

impl Lock {
    fn conflicts_with(self, other: Lock) -> bool {
        match self {
            Lock::Advisory => matches!(other, Lock::Advisory | Lock::SharedAdvisory),
            Lock::SharedAdvisory => other == Lock::Advisory,
            Lock::Table => matches!(other, Lock::Table | Lock::SharedTable),
            Lock::SharedTable => other == Lock::Table,
        }
    }
}

/// The values that a transaction has taken from the sequences.
#[derive(Debug)]
struct Values {
    ordered: Vec<i64>,
    cached: Vec<i64>,
    window: Window,
}

/// What a transaction has obtained.
#[derive(Debug, Default)]
struct Grants {
    is_writer: bool,
    xid: Option<i64>,
    values: Option<Values>,
    /// Each lock, with an instant from which the transaction has held it.
    locks: Vec<(Lock, usize)>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Coordination {
        application: Application::draw("coordination", rng),
        placement: Placement::draw(shape, rng),
        locks: subset(rng, &[Lock::Advisory, Lock::Advisory, Lock::SharedAdvisory, Lock::Table, Lock::SharedTable]),
        xid_share: one_of(rng, &[0, 600]),
        reports: Mutex::default(),
    }))
}

struct Coordination {
    application: Application<Grants>,
    placement: Placement,
    locks: Vec<Lock>,
    /// The share of the transaction blocks that ask for their ID, in thousandths.
    xid_share: usize,
    /// The transactions whose outcome `pg_xact_status` has reported, with true for a commit.
    reports: Mutex<BTreeSet<(TransactionId, bool)>>,
}

#[dyn_async]
impl Workload for Coordination {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: TABLE.into(), key: "id", indexable: vec!["ordered", "cached"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id int PRIMARY KEY, ordered bigint, cached bigint";
        let statements = [
            format!("CREATE TABLE {TABLE} ({columns}) {}", self.placement.clause("id")),
            format!("CREATE TABLE {BLOCKS} (id int PRIMARY KEY, drawn bigint) {}", self.placement.clause("id")),
            "CREATE SEQUENCE coordination_ordered; CREATE SEQUENCE coordination_cached CACHE 3".to_owned(),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        if cx.rng.chance(200) {
            let mut txn = self.application.start(cx, Grants::default()).await?;
            txn.begin_sometimes().await?;
            insert_block(&mut txn).await?;
            return txn.end().await;
        }
        let mut txn = self.application.start(cx, Grants { is_writer: true, ..Grants::default() }).await?;
        if txn.rng().chance(800) {
            txn.begin().await?;
            let lock = one_of(txn.rng(), &self.locks);
            acquire(&mut txn, lock).await?;
            if txn.rng().chance(self.xid_share) {
                let xid = integer_at(&txn.query("SELECT pg_current_xact_id()::text::bigint").await?.rows[0], 0);
                txn.change_write(|grants| grants.xid = (xid >= FIRST_XID).then_some(xid));
            }
        }
        insert(&mut txn).await?;
        txn.end().await
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.ask_statuses(cx, RECENT_STATUSES).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await?;
        self.ask_statuses(cx, FINAL_STATUSES).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Grants::default()).await?;
        let reply = txn.query(&format!("SELECT id FROM {TABLE}")).await?;
        let logged: Vec<TransactionId> = reply.rows.iter().map(|row| index_at(row, 0)).collect();
        txn.observe(&logged, |grants| grants.is_writer)?;
        let reports = self.reports.lock().clone();
        for (id, has_committed) in reports {
            let is_correct = has_committed == logged.contains(&id);
            txn.ensure_about(&[id], is_correct, || format!("pg_xact_status has reported a wrong outcome of {id}"))?;
        }
        if let Some((problem, pair)) = self.application.with_records(find_clash) {
            return txn.ensure_about(&pair, false, || format!("transactions {pair:?} {problem}"));
        }
        txn.end().await
    }
}

impl Coordination {
    /// Records the status of the latest transactions that have an ID.
    async fn ask_statuses(&self, cx: &mut Context, count: usize) -> Verdict {
        let (ids, calls): (Vec<TransactionId>, Vec<String>) = self.application.with_records(|records| {
            let xids = records.iter().enumerate().rev().filter_map(|(id, record)| Some((id, record.write.xid?)));
            xids.take(count).map(|(id, xid)| (id, format!("pg_xact_status('{xid}'::xid8)"))).unzip()
        });
        if ids.is_empty() {
            return Ok(());
        }
        let rows = cx.client.query(&format!("SELECT {}", calls.join(", "))).await?;
        for (position, id) in ids.into_iter().enumerate() {
            let status = text_at(&rows[0], position);
            if matches!(status, "committed" | "aborted") {
                probes::rare("workload coordination: learns the outcome of a transaction");
                self.reports.lock().insert((id, status == "committed"));
            }
        }
        Ok(())
    }
}

async fn acquire(txn: &mut Transaction<'_, Grants>, lock: Lock) -> Verdict {
    match lock {
        Lock::Advisory => txn.query("SELECT pg_advisory_xact_lock(1)").await?,
        Lock::SharedAdvisory => txn.query("SELECT pg_advisory_xact_lock_shared(1)").await?,
        Lock::Table => txn.command(&format!("LOCK {TABLE} IN EXCLUSIVE MODE")).await?,
        Lock::SharedTable => txn.command(&format!("LOCK {TABLE} IN ROW EXCLUSIVE MODE")).await?,
    };
    let now = txn.now();
    txn.change_write(|grants| grants.locks.push((lock, now)));
    Ok(())
}

async fn insert(txn: &mut Transaction<'_, Grants>) -> Verdict {
    let values = format!("{}, nextval('coordination_ordered'), nextval('coordination_cached')", txn.id);
    let after = txn.now();
    let reply = txn.query(&format!("INSERT INTO {TABLE} VALUES ({values}) RETURNING ordered, cached")).await?;
    let window = Window { after, before: txn.now() };
    let row = &reply.rows[0];
    txn.change_write(|grants| {
        grants.values = Some(Values { ordered: vec![integer_at(row, 0)], cached: vec![integer_at(row, 1)], window });
        grants.locks.push((Lock::SharedTable, window.before));
    });
    Ok(())
}

/// Inserts several rows with values of one sequence. A statement with a second call of `nextval` would draw no block.
async fn insert_block(txn: &mut Transaction<'_, Grants>) -> Verdict {
    let is_cached = txn.rng().chance(400);
    let sequence = if is_cached { "coordination_cached" } else { "coordination_ordered" };
    let count = 2 + txn.rng().below(MAX_BLOCK_ROWS - 1);
    let first = txn.id * MAX_BLOCK_ROWS;
    let source = format!("SELECT {first} + n, nextval('{sequence}') FROM generate_series(1, {count}) n");
    let after = txn.now();
    let mut rows = txn.query(&format!("INSERT INTO {BLOCKS} {source} RETURNING id, drawn")).await?.rows;
    let window = Window { after, before: txn.now() };
    rows.sort_by_key(|row| integer_at(row, 0));
    let drawn: Vec<i64> = rows.iter().map(|row| integer_at(row, 1)).collect();
    let distinct: BTreeSet<i64> = drawn.iter().copied().collect();
    let is_correct = distinct.len() == count && (is_cached || drawn.is_sorted());
    txn.ensure(is_correct, || format!("{count} rows have got the values {drawn:?} of {sequence}"))?;
    let (ordered, cached) = if is_cached { (vec![], drawn) } else { (drawn, vec![]) };
    txn.change_write(|grants| grants.values = Some(Values { ordered, cached, window }));
    Ok(())
}

/// Returns two transactions that contradict each other, and how they do.
fn find_clash(records: &[Record<Grants>]) -> Option<(&'static str, [TransactionId; 2])> {
    let has_written = |grants: &Grants| grants.is_writer || grants.values.is_some();
    let writers: Vec<TransactionId> = (0..records.len()).filter(|id| has_written(&records[*id].write)).collect();
    let mut pairs = writers.iter().flat_map(|first| writers.iter().map(move |second| [*first, *second]));
    pairs.find_map(|[first, second]| {
        let problem = if first == second { None } else { clash(&records[first], &records[second]) };
        Some((problem?, [first, second]))
    })
}

fn clash(first: &Record<Grants>, second: &Record<Grants>) -> Option<&'static str> {
    let values = first.write.values.as_ref().zip(second.write.values.as_ref());
    if first.write.xid.is_some() && first.write.xid == second.write.xid {
        return Some("have the same ID");
    }
    let overlap = |own: &[i64], other: &[i64]| own.iter().any(|value| other.contains(value));
    if values.is_some_and(|(own, other)| overlap(&own.ordered, &other.ordered) || overlap(&own.cached, &other.cached)) {
        return Some("have the same value of a sequence");
    }
    // A node that has left the cluster may notice that only at the commit.
    if first.outcome != Outcome::Committed || second.outcome != Outcome::Committed {
        return None;
    }
    let descend = |own: &[i64], other: &[i64]| own.last().zip(other.first()).is_some_and(|(last, next)| last > next);
    if values
        .is_some_and(|(own, other)| own.window.before < other.window.after && descend(&own.ordered, &other.ordered))
    {
        return Some("have descending values of a sequence");
    }
    let was_held = |wanted: Lock, instant: usize| {
        let mut locks = first.write.locks.iter();
        first.was_open_at(instant) && locks.any(|(held, since)| *since < instant && held.conflicts_with(wanted))
    };
    // A single statement has released its locks by the time of its response.
    let mut grants = second.write.locks.iter().filter(|(_, instant)| second.was_open_at(*instant));
    grants.any(|(lock, instant)| was_held(*lock, *instant)).then_some("have held conflicting locks")
}
