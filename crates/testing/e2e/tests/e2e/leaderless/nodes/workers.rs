//! Workload clients that stay on their nodes during faults and record their outcomes.
//!
//! Each kind of client has its own table. Its audit runs after all replicas have caught up and returns one line per
//! violation.

use super::{NODES, SharedCluster, format_rows};
use atoll_e2e::rng::Rng;
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Worker, is_outcome_unknown};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The number of rows on which clients contend.
pub const HOT_ROWS: usize = 3;

/// The number of values in the indexed column of `letters`.
pub const KINDS: u64 = 9;

fn query_numbers(cluster: &SharedCluster, sql: &str) -> Vec<u64> {
    cluster.run(1, sql).iter().map(|text| text.parse().unwrap_or_else(|e| panic!("{sql}: {text}: {e}"))).collect()
}

/// Returns a number that is unique within this process.
fn next_unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A client that increments the first rows of the table `sums (id, n counter)`. Each counter must include all
/// acknowledged increments, and may also include those with an unknown outcome.
#[derive(Default)]
pub struct Incrementer {
    next_row: usize,
    acknowledged: [u64; HOT_ROWS],
    outcome_unknown: [u64; HOT_ROWS],
}

impl Incrementer {
    pub fn new(first_row: usize) -> Self {
        Incrementer { next_row: first_row, ..Incrementer::default() }
    }

    pub fn audit(cluster: &SharedCluster, clients: &[Incrementer]) -> Vec<String> {
        let sums = query_numbers(cluster, &format!("SELECT n FROM sums WHERE id < {HOT_ROWS} ORDER BY id"));
        assert_eq!(sums.len(), HOT_ROWS);
        let check = |(id, sum): (usize, u64)| {
            let min: u64 = clients.iter().map(|adder| adder.acknowledged[id]).sum();
            let max = min + clients.iter().map(|adder| adder.outcome_unknown[id]).sum::<u64>();
            (!(min..=max).contains(&sum)).then(|| format!("counter {id} is {sum}, expected {min} to {max}"))
        };
        sums.into_iter().enumerate().filter_map(check).collect()
    }
}

impl Worker for Incrementer {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        self.next_row += 1;
        let id = self.next_row % HOT_ROWS;
        let outcome = client.query(&format!("UPDATE sums SET n = n + 1 WHERE id = {id}"));
        match &outcome {
            Ok(_) => self.acknowledged[id] += 1,
            Err(error) => self.outcome_unknown[id] += u64::from(is_outcome_unknown(error)),
        }
        outcome.map(drop)
    }
}

/// A client that overwrites rows of the table `registers (id, value, previous)` under the `lww` conflict policy. Each
/// acknowledged value must be visible, overwritten by a write that observed it, or listed exactly once as a lost
/// update.
pub struct Overwriter {
    rng: Rng,
    acknowledged: Vec<u64>,
    /// Maps each value that may have committed to the value that it replaced.
    replaced: BTreeMap<u64, u64>,
}

impl Overwriter {
    pub fn new(rng: Rng) -> Self {
        Overwriter { rng, acknowledged: vec![], replaced: BTreeMap::new() }
    }

    pub fn audit(cluster: &SharedCluster, clients: &[Overwriter]) -> Vec<String> {
        let replaced: BTreeMap<u64, u64> = clients.iter().flat_map(|writer| writer.replaced.clone()).collect();
        let visible = query_numbers(cluster, "SELECT value FROM registers");
        let lost =
            query_numbers(cluster, "SELECT lost ->> 'value' FROM atoll.lost_updates WHERE table_name = 'registers'");
        println!("of {} values, {} are listed as lost", replaced.len(), lost.len());
        let mut violations = vec![];
        let mut accounted_for = BTreeSet::new();
        for value in visible.iter().chain(&lost) {
            if !replaced.contains_key(value) {
                violations.push(format!("{value} is visible or listed as lost, but was never committed"));
            }
            if !accounted_for.insert(*value) {
                violations.push(format!("{value} is listed as lost twice, or is both lost and visible"));
            }
        }
        accounted_for.extend(replaced.values());
        let silently_lost =
            clients.iter().flat_map(|writer| &writer.acknowledged).filter(|value| !accounted_for.contains(value));
        violations.extend(silently_lost.map(|value| format!("{value} was acknowledged but silently lost")));
        let overwritten = visible.iter().filter(|value| clients.iter().any(|writer| writer.has_overwritten(**value)));
        violations
            .extend(overwritten.map(|value| format!("{value} is visible although an acknowledged write overwrote it")));
        violations
    }

    fn has_overwritten(&self, value: u64) -> bool {
        self.acknowledged.iter().any(|written_value| self.replaced[written_value] == value)
    }
}

impl Worker for Overwriter {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let id = self.rng.below(HOT_ROWS);
        let value = next_unique();
        let update = format!("UPDATE registers SET previous = value, value = {value} WHERE id = {id}");
        let previous = client.query(&format!("BEGIN; {update} RETURNING previous"))?;
        let previous = previous.scalar().and_then(|text| text.parse().ok()).expect("row should exist");
        let outcome = client.query("COMMIT");
        if outcome.as_ref().err().is_none_or(is_outcome_unknown) {
            self.replaced.insert(value, previous);
        }
        outcome.map(|_| self.acknowledged.push(value))
    }
}

/// A client that rewrites the single row of the table `drafts (id, value)` under the `vector` conflict policy. The row
/// must never have more versions than there are writing replicas.
#[derive(Default)]
pub struct SiblingWriter {
    max_siblings: usize,
}

impl SiblingWriter {
    pub fn audit(clients: &[SiblingWriter]) -> Option<String> {
        let max = clients.iter().map(|writer| writer.max_siblings).max()?;
        (max >= NODES.len()).then(|| format!("a row had {max} siblings"))
    }
}

impl Worker for SiblingWriter {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let siblings = client.query("SELECT coalesce(jsonb_array_length(atoll_siblings), 0) FROM drafts")?;
        let siblings = siblings.scalar().and_then(|text| text.parse().ok()).expect("row should exist");
        self.max_siblings = self.max_siblings.max(siblings);
        client.query(&format!("UPDATE drafts SET value = {}", next_unique())).map(drop)
    }
}

/// A client that increases its node's row in the table `marks (id, n)` and reads all rows. The table's quorums overlap,
/// so a read must reflect every write acknowledged before the read began.
pub struct QuorumChecker<'a> {
    node: usize,
    acknowledged: &'a [AtomicU64; NODES.len()],
    pub stale_reads: Vec<String>,
}

impl<'a> QuorumChecker<'a> {
    pub fn new(node: usize, acknowledged: &'a [AtomicU64; NODES.len()]) -> Self {
        QuorumChecker { node, acknowledged, stale_reads: vec![] }
    }
}

impl Worker for QuorumChecker<'_> {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let min = self.acknowledged.each_ref().map(|value| value.load(Ordering::SeqCst));
        let read = format_rows(&client.query("SELECT n FROM marks ORDER BY id")?);
        let is_fresh = |(read, min): (&String, u64)| read.parse().is_ok_and(|read: u64| read >= min);
        if read.len() != min.len() || !read.iter().zip(min).all(is_fresh) {
            self.stale_reads
                .push(format!("node {} read stale values {read:?} after {min:?} were acknowledged", self.node));
        }
        let value = next_unique();
        client.query(&format!("UPDATE marks SET n = {value} WHERE id = {}", self.node))?;
        self.acknowledged[self.node - 1].store(value, Ordering::SeqCst);
        Ok(())
    }
}

/// The expected state of the table `letters (id, kind)`. A row is inserted on one node and deleted by a client that
/// adopts the inserting session's clock, so that client must find the row. Deleted rows must stay deleted, and all
/// other rows must remain.
#[derive(Default)]
pub struct HandoffLedger {
    /// Rows awaiting deletion, each with the clock of the session that inserted it.
    pending: VecDeque<(u64, String)>,
    present: BTreeSet<u64>,
    outcome_unknown: BTreeSet<u64>,
    violations: Vec<String>,
}

impl HandoffLedger {
    pub fn audit(&self, cluster: &SharedCluster) -> Vec<String> {
        let actual: BTreeSet<u64> = query_numbers(cluster, "SELECT id FROM letters").into_iter().collect();
        let differing = actual.symmetric_difference(&self.present).filter(|id| !self.outcome_unknown.contains(id));
        let describe =
            |id: &u64| if actual.contains(id) { "present although it was deleted or rejected" } else { "lost" };
        differing
            .map(|id| format!("row {id} of table \"letters\" is {}", describe(id)))
            .chain(self.violations.clone())
            .collect()
    }
}

/// A client that inserts and deletes the rows tracked by a [`HandoffLedger`].
pub struct HandoffClient<'a>(pub &'a Mutex<HandoffLedger>);

impl HandoffClient<'_> {
    fn ledger(&self) -> MutexGuard<'_, HandoffLedger> {
        self.0.lock().expect("mutex should not be poisoned")
    }

    fn write(&self, client: &mut Client, id: u64, sql: &str) -> Result<String, Error> {
        let outcome = client.query(sql).map(|reply| reply.tag);
        if outcome.as_ref().is_err_and(is_outcome_unknown) {
            self.ledger().outcome_unknown.insert(id);
        }
        outcome
    }
}

impl Worker for HandoffClient<'_> {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        // A clock from the other side of a partition would make all later statements of this session fail.
        client.query("RESET atoll.session_clock")?;
        let id = next_unique();
        self.write(client, id, &format!("INSERT INTO letters VALUES ({id}, {})", id % KINDS))?;
        self.ledger().present.insert(id);
        let clock = format_rows(&client.query("SHOW atoll.session_clock")?).concat();
        let mut ledger = self.ledger();
        ledger.pending.push_back((id, clock));
        // Leave one entry in the queue, so that a client usually deletes a row inserted on another node.
        let Some((id, clock)) = (ledger.pending.len() > 1).then(|| ledger.pending.pop_front()).flatten() else {
            return Ok(());
        };
        drop(ledger);
        client.query(&format!("SET atoll.session_clock = '{clock}'"))?;
        if self.write(client, id, &format!("DELETE FROM letters WHERE id = {id}"))? == "DELETE 1" {
            self.ledger().present.remove(&id);
        } else {
            self.ledger()
                .violations
                .push(format!("row {id} of table \"letters\" was not found with the session clock {clock:?}"));
        }
        Ok(())
    }
}
