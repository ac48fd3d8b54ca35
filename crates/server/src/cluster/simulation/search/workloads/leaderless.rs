//! Inserts, deletes, overwrites and increments rows of a leaderless table, with random quorums and conflict rules.
//!
//! Invariants under test:
//! - If the quorums overlap, a read sees every write that was acknowledged before it began.
//! - A session sees its own writes, whatever the quorums.
//! - After the faults, all replicas have every acknowledged write. A retried increment counts once.

use std::collections::BTreeMap;

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, RelationName, Value, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::layouts::{self, fragments::FragmentChange};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement;
use crate::cluster::simulation::search::workload::{
    Context, Failure, Outcome, Shape, SharedTable, Verdict, Workload, ensure, outcome_of,
};

const TABLE: &str = "leaderless_rows";
/// The key of the row that clients overwrite with the numbers of their writes. Each other row's key is such a number.
const REGISTER: i64 = -1;
/// The key of the row that clients increment.
const COUNTER: i64 = -2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Insert,
    /// Deletes the row of an earlier insertion.
    Delete(usize),
    Overwrite,
    Increment,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    change: Change,
    outcome: Outcome,
    /// The number of writes that had begun when this one was acknowledged.
    acknowledged_at: Option<usize>,
}

struct Leaderless {
    shape: Shape,
    options: String,
    write_quorum: u64,
    has_overlap: bool,
    has_counter: bool,
    /// The writes by number, in the order in which they began.
    writes: Mutex<Vec<Write>>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let replicas = rng.between(2, u64::from(placement::max_replicas(shape).min(4)));
    if replicas > u64::from(placement::max_replicas(shape)) {
        return None;
    }
    let write_quorum = rng.between(1, replicas);
    let read_quorum = if rng.chance(700) { replicas + 1 - write_quorum } else { 1 };
    let is_sloppy = rng.chance(350);
    let conflict = one_of(rng, &["lww", "vector", "crdt", "crdt"]);
    let options = format!(
        "replication = 'leaderless', fragments = {}, replicas = {replicas}, write_quorum = {write_quorum}, \
         read_quorum = {read_quorum}, sloppy_quorum = {is_sloppy}, conflict = '{conflict}', topology = '{}'",
        rng.between(1, 3),
        one_of(rng, &["mesh", "mesh", "ring", "star"]),
    );
    let has_overlap = read_quorum + write_quorum > replicas && !is_sloppy;
    let has_counter = conflict == "crdt";
    Some(Box::new(Leaderless { shape, options, write_quorum, has_overlap, has_counter, writes: Mutex::default() }))
}

#[dyn_async]
impl Workload for Leaderless {
    fn clients(&self) -> usize {
        4
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let ty = if self.has_counter { "counter" } else { "bigint" };
        let columns = format!("id bigint PRIMARY KEY, v bigint, n {ty}");
        let layout = format!("PARTITION BY HASH (id) WITH ({})", self.options);
        cx.client.query(&format!("CREATE TABLE {TABLE} ({columns}) {layout}")).await?;
        cx.client.query(&format!("INSERT INTO {TABLE} (id, n) VALUES ({REGISTER}, 0), ({COUNTER}, 0)")).await?;
        // This also waits until all replicas have the rows.
        placement::verify(cx, &format!("TABLE {TABLE}")).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        match cx.rng.below(30) {
            0..8 => self.insert(cx).await,
            8..12 => self.delete(cx).await,
            12..20 if self.has_counter && cx.rng.chance(600) => self.increment(cx).await,
            12..20 => {
                let number = self.begin(Change::Overwrite);
                self.run(cx, number, &format!("UPDATE {TABLE} SET v = {number} WHERE id = {REGISTER}")).await
            }
            20..22 => self.change_fragment(cx).await,
            _ => self.read(cx, self.has_overlap, false).await,
        }
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.read(cx, self.has_overlap, false).await?;
        match self.read(cx, true, true).await {
            Err(Failure::Violation(difference)) => Err(Failure::Pending(format!("no convergence: {difference}"))),
            verdict => verdict,
        }
    }
}

impl Leaderless {
    fn begin(&self, change: Change) -> usize {
        let mut writes = self.writes.lock();
        writes.push(Write { change, outcome: Outcome::Unknown, acknowledged_at: None });
        writes.len() - 1
    }

    /// Runs a statement that changes one row, unless its replica lacks that row.
    async fn run(&self, cx: &mut Context, number: usize, statement: &str) -> Verdict {
        let result = cx.client.execute(statement).await;
        let has_missed = result.as_ref().is_ok_and(|reply| reply.count == 0);
        self.finish(number, if has_missed { Outcome::Aborted } else { outcome_of(&result) });
        result?;
        Ok(())
    }

    fn finish(&self, number: usize, outcome: Outcome) {
        let mut writes = self.writes.lock();
        writes[number].acknowledged_at = (outcome == Outcome::Committed).then_some(writes.len());
        writes[number].outcome = outcome;
    }

    /// Picks an earlier write.
    fn pick(&self, rng: &mut Rng, accepts: impl Fn(&Write) -> bool) -> Option<usize> {
        let writes = self.writes.lock();
        let numbers: Vec<usize> = (0..writes.len()).filter(|number| accepts(&writes[*number])).collect();
        rng.pick(&numbers).copied()
    }

    async fn insert(&self, cx: &mut Context) -> Verdict {
        let number = self.begin(Change::Insert);
        self.run(cx, number, &format!("INSERT INTO {TABLE} (id) VALUES ({number})")).await?;
        let count = cx.client.number(&format!("SELECT count(*) FROM {TABLE} WHERE id = {number}")).await?;
        let may_be_deleted = self.writes.lock().iter().any(|write| write.change == Change::Delete(number));
        ensure(count == 1 || may_be_deleted || self.may_lose_writes(cx), || {
            format!("a session misses its row {number}")
        })
    }

    async fn delete(&self, cx: &mut Context) -> Verdict {
        let Some(key) = self.pick(&mut cx.rng, |write| write.change == Change::Insert) else { return Ok(()) };
        let number = self.begin(Change::Delete(key));
        self.run(cx, number, &format!("DELETE FROM {TABLE} WHERE id = {key}")).await
    }

    /// Adds one to the counter, or retries an earlier increment, which may even be running on another node.
    async fn increment(&self, cx: &mut Context) -> Verdict {
        let retried =
            self.pick(&mut cx.rng, |write| write.change == Change::Increment && write.outcome == Outcome::Unknown);
        let number = retried.unwrap_or_else(|| self.begin(Change::Increment));
        cx.client.query(&format!("SET atoll.request_id = '{number}'")).await?;
        match cx.client.execute(&format!("UPDATE {TABLE} SET n = n + 1 WHERE id = {COUNTER}")).await {
            Ok(_) => self.finish(number, Outcome::Committed),
            Err(error) if error.kind() == ErrorKind::UniqueViolation => {
                probes::rare("workload leaderless: a retry is recognized");
            }
            // The outcome stays unknown, because another attempt may succeed.
            Err(error) => return Err(error.into()),
        }
        cx.client.query("RESET atoll.request_id").await?;
        Ok(())
    }

    async fn change_fragment(&self, cx: &mut Context) -> Verdict {
        let catalog = placement::catalog(cx).await?;
        let table = catalog.table(RelationName::public(TABLE)).expect("the table is never dropped");
        let change = one_of(&mut cx.rng, &[FragmentChange::Move, FragmentChange::Split, FragmentChange::Merge]);
        let Some(statement) = change.draw_statement(self.shape, &catalog, table, &mut cx.rng) else { return Ok(()) };
        layouts::rearrange(cx, &catalog, &statement).await
    }

    /// Returns true if a removed node may have had the only copy of an acknowledged write.
    fn may_lose_writes(&self, cx: &Context) -> bool {
        self.write_quorum == 1 && cx.roster.has_dismissed_any()
    }

    /// Reads the table. With `is_fresh`, it must have all earlier writes. With `is_final`, no retry may count twice.
    async fn read(&self, cx: &mut Context, is_fresh: bool, is_final: bool) -> Verdict {
        let earlier = self.writes.lock().clone();
        let query = format!("SELECT id, CASE id WHEN {COUNTER} THEN n ELSE v END FROM {TABLE}");
        let mut rows = BTreeMap::new();
        for row in cx.client.query(&query).await? {
            let integer = |value: &Value| if let Value::Int8(number) = value { Some(*number) } else { None };
            let key = integer(&row[0]).expect("a key is a bigint");
            ensure(rows.insert(key, integer(&row[1])).is_none(), || format!("{TABLE} has key {key} twice"))?;
        }
        let required = if is_fresh && !self.may_lose_writes(cx) { earlier.as_slice() } else { &[] };
        let read = Read { rows, required, all: &self.writes.lock(), has_overlap: self.has_overlap };
        let defect = read.wrong_row().or_else(|| read.wrong_register()).or_else(|| read.wrong_counter(is_final));
        defect
            .map_or(Ok(()), |defect| Err(Failure::Violation(format!("{defect} in {:?} ({})", read.rows, self.options))))
    }
}

/// The result of a read. Each method describes a defect, if it finds one.
struct Read<'a> {
    rows: BTreeMap<i64, Option<i64>>,
    /// The writes as they were before the read, if it must see the acknowledged ones.
    required: &'a [Write],
    all: &'a [Write],
    has_overlap: bool,
}

impl Read<'_> {
    /// Returns the numbers of the writes that the read must see.
    fn acknowledged(&self, change: Change) -> impl Iterator<Item = usize> {
        let writes = self.required.iter().enumerate();
        writes
            .filter(move |(_, write)| write.change == change && write.outcome == Outcome::Committed)
            .map(|(number, _)| number)
    }

    fn possible(&self, change: Change) -> usize {
        self.all.iter().filter(|write| write.change == change && write.outcome != Outcome::Aborted).count()
    }

    fn wrong_row(&self) -> Option<String> {
        for key in self.rows.keys().filter_map(|key| usize::try_from(*key).ok()) {
            if self.all[key].outcome == Outcome::Aborted || self.acknowledged(Change::Delete(key)).next().is_some() {
                return Some(format!("the rejected or deleted row {key} exists"));
            }
        }
        let is_lost = |key: &usize| !self.rows.contains_key(&(*key as i64)) && self.possible(Change::Delete(*key)) == 0;
        self.acknowledged(Change::Insert).find(is_lost).map(|key| format!("the acknowledged row {key} is missing"))
    }

    /// Only overlapping quorums make a write supersede the earlier ones. Otherwise, any of them may win.
    fn wrong_register(&self) -> Option<String> {
        let Some(value) = self.rows.get(&REGISTER) else { return Some("the register is missing".into()) };
        let write = value.map(|number| self.all[number as usize]);
        if write.is_some_and(|write| write.outcome == Outcome::Aborted) {
            return Some("the register has a rejected value".into());
        }
        let superseded_from = match write {
            None => 0,
            Some(write) => write.acknowledged_at.filter(|_| self.has_overlap)?,
        };
        let later = self.acknowledged(Change::Overwrite).find(|number| *number >= superseded_from)?;
        Some(format!("the register lacks write {later}"))
    }

    fn wrong_counter(&self, is_final: bool) -> Option<String> {
        let Some(Some(count)) = self.rows.get(&COUNTER) else { return Some("the counter is missing".into()) };
        let least = self.acknowledged(Change::Increment).count() as i64;
        let most = if is_final { self.possible(Change::Increment) as i64 } else { i64::MAX };
        (!(least..=most).contains(count)).then(|| format!("the counter is not in {least}..={most}"))
    }
}
