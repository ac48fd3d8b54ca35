//! Workload clients that stay on their nodes during faults and record their outcomes.
//!
//! Each kind of client has its own table. Its audit runs after all replicas have caught up and returns one line per
//! violation.

use super::{Bed, NODES, lines};
use atoll_e2e::rng::Rng;
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Worker, is_unknown};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The number of rows on which clients contend.
pub const HOT: usize = 3;

fn numbers(bed: &Bed, sql: &str) -> Vec<u64> {
    bed.run(1, sql).iter().map(|text| text.parse().unwrap_or_else(|e| panic!("{sql}: {text}: {e}"))).collect()
}

/// Returns a number that is unique within this process.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Increments the first rows of `sums (id, n counter)`. Each counter must include all acknowledged increments, and may
/// also include those with an unknown outcome.
#[derive(Default)]
pub struct Adder {
    turn: usize,
    acknowledged: [u64; HOT],
    unknown: [u64; HOT],
}

impl Adder {
    pub fn new(turn: usize) -> Self {
        Adder { turn, ..Adder::default() }
    }

    pub fn audit(bed: &Bed, all: &[Adder]) -> Vec<String> {
        let sums = numbers(bed, &format!("SELECT n FROM sums WHERE id < {HOT} ORDER BY id"));
        assert_eq!(sums.len(), HOT);
        let judge = |(id, sum): (usize, u64)| {
            let least: u64 = all.iter().map(|adder| adder.acknowledged[id]).sum();
            let most = least + all.iter().map(|adder| adder.unknown[id]).sum::<u64>();
            (!(least..=most).contains(&sum)).then(|| format!("counter {id} is {sum}, expected {least} to {most}"))
        };
        sums.into_iter().enumerate().filter_map(judge).collect()
    }
}

impl Worker for Adder {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        self.turn += 1;
        let id = self.turn % HOT;
        let outcome = client.query(&format!("UPDATE sums SET n = n + 1 WHERE id = {id}"));
        match &outcome {
            Ok(_) => self.acknowledged[id] += 1,
            Err(error) => self.unknown[id] += u64::from(is_unknown(error)),
        }
        outcome.map(drop)
    }
}

/// Overwrites rows of `registers (id, value, previous)` under `lww`. Each acknowledged value must be visible,
/// overwritten by a write that observed it, or listed exactly once as lost.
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

    pub fn audit(bed: &Bed, all: &[Overwriter]) -> Vec<String> {
        let replaced: BTreeMap<u64, u64> = all.iter().flat_map(|writer| writer.replaced.clone()).collect();
        let shown = numbers(bed, "SELECT value FROM registers");
        let lost = numbers(bed, "SELECT lost ->> 'value' FROM atoll.lost_updates WHERE table_name = 'registers'");
        println!("of {} values, {} are listed as lost", replaced.len(), lost.len());
        let (mut wrong, mut known) = (vec![], BTreeSet::new());
        for value in shown.iter().chain(&lost) {
            if !replaced.contains_key(value) {
                wrong.push(format!("{value} is visible or listed as lost, but was never committed"));
            }
            if !known.insert(*value) {
                wrong.push(format!("{value} is listed as lost twice, or is both lost and visible"));
            }
        }
        known.extend(replaced.values());
        let vanished = all.iter().flat_map(|writer| &writer.acknowledged).filter(|value| !known.contains(value));
        wrong.extend(vanished.map(|value| format!("{value} was acknowledged but silently lost")));
        let overwritten = shown.iter().filter(|value| all.iter().any(|writer| writer.has_overwritten(**value)));
        wrong
            .extend(overwritten.map(|value| format!("{value} is visible although an acknowledged write overwrote it")));
        wrong
    }

    fn has_overwritten(&self, value: u64) -> bool {
        self.acknowledged.iter().any(|own| self.replaced[own] == value)
    }
}

impl Worker for Overwriter {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        let (id, value) = (self.rng.below(HOT), unique());
        let update = format!("UPDATE registers SET previous = value, value = {value} WHERE id = {id}");
        let seen = client.query(&format!("BEGIN; {update} RETURNING previous"))?;
        let seen = seen.scalar().and_then(|text| text.parse().ok()).expect("row should exist");
        let outcome = client.query("COMMIT");
        if outcome.as_ref().err().is_none_or(is_unknown) {
            self.replaced.insert(value, seen);
        }
        outcome.map(|_| self.acknowledged.push(value))
    }
}

/// Rewrites the single row of `drafts (id, value)` under `vector`. The row must never have more versions than there are
/// writing replicas.
#[derive(Default)]
pub struct Drafter {
    most_siblings: usize,
}

impl Drafter {
    pub fn audit(all: &[Drafter]) -> Option<String> {
        let most = all.iter().map(|drafter| drafter.most_siblings).max()?;
        (most >= NODES.len()).then(|| format!("a row had {most} siblings"))
    }
}

impl Worker for Drafter {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        let siblings = client.query("SELECT coalesce(jsonb_array_length(atoll_siblings), 0) FROM drafts")?;
        let siblings = siblings.scalar().and_then(|text| text.parse().ok()).expect("row should exist");
        self.most_siblings = self.most_siblings.max(siblings);
        client.query(&format!("UPDATE drafts SET value = {}", unique())).map(drop)
    }
}

/// Increases its node's row in `marks (id, n)` and reads all rows. The table's quorums overlap, so a read must reflect
/// every write acknowledged before the read began.
pub struct Marker<'a> {
    node: usize,
    acknowledged: &'a [AtomicU64; NODES.len()],
    pub stale: Vec<String>,
}

impl<'a> Marker<'a> {
    pub fn new(node: usize, acknowledged: &'a [AtomicU64; NODES.len()]) -> Self {
        Marker { node, acknowledged, stale: vec![] }
    }
}

impl Worker for Marker<'_> {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        let least = self.acknowledged.each_ref().map(|mark| mark.load(Ordering::SeqCst));
        let read = lines(&client.query("SELECT n FROM marks ORDER BY id")?);
        let is_fresh = |(read, least): (&String, u64)| read.parse().is_ok_and(|read: u64| read >= least);
        if read.len() != least.len() || !read.iter().zip(least).all(is_fresh) {
            self.stale.push(format!("node {} read stale values {read:?} after {least:?} were acknowledged", self.node));
        }
        let mark = unique();
        client.query(&format!("UPDATE marks SET n = {mark} WHERE id = {}", self.node))?;
        self.acknowledged[self.node - 1].store(mark, Ordering::SeqCst);
        Ok(())
    }
}

/// The expected state of `letters (id, kind)`. A row is inserted on one node and deleted by a client that adopts the
/// inserting session's clock, so that client must find it. Deleted rows must stay deleted, and all other rows must
/// remain.
#[derive(Default)]
pub struct Post {
    /// Rows awaiting deletion, each with the clock of the session that inserted it.
    sent: VecDeque<(u64, String)>,
    present: BTreeSet<u64>,
    unknown: BTreeSet<u64>,
    missed: Vec<String>,
}

impl Post {
    pub fn audit(&self, bed: &Bed) -> Vec<String> {
        let found: BTreeSet<u64> = numbers(bed, "SELECT id FROM letters").into_iter().collect();
        let differing = found.symmetric_difference(&self.present).filter(|id| !self.unknown.contains(id));
        let is = |id: &u64| if found.contains(id) { "present although it was deleted or rejected" } else { "lost" };
        differing.map(|id| format!("letter {id} is {}", is(id))).chain(self.missed.clone()).collect()
    }
}

/// A client that inserts and deletes the rows tracked by a [`Post`].
pub struct Postman<'a>(pub &'a Mutex<Post>);

impl Postman<'_> {
    fn post(&self) -> MutexGuard<'_, Post> {
        self.0.lock().expect("mutex should not be poisoned")
    }

    fn write(&self, client: &mut Client, id: u64, sql: &str) -> Result<String, Error> {
        let outcome = client.query(sql).map(|reply| reply.tag);
        if outcome.as_ref().is_err_and(is_unknown) {
            self.post().unknown.insert(id);
        }
        outcome
    }
}

impl Worker for Postman<'_> {
    fn step(&mut self, client: &mut Client) -> Result<(), Error> {
        // A clock from the other side of a partition would make all later statements of this session fail.
        client.query("RESET atoll.session_clock")?;
        let id = unique();
        self.write(client, id, &format!("INSERT INTO letters VALUES ({id}, {})", id % 100))?;
        self.post().present.insert(id);
        let clock = lines(&client.query("SHOW atoll.session_clock")?).concat();
        let mut post = self.post();
        post.sent.push_back((id, clock));
        // Leave one entry in the queue, so that a client usually deletes a row inserted on another node.
        let Some((id, clock)) = (post.sent.len() > 1).then(|| post.sent.pop_front()).flatten() else { return Ok(()) };
        drop(post);
        client.query(&format!("SET atoll.session_clock = '{clock}'"))?;
        if self.write(client, id, &format!("DELETE FROM letters WHERE id = {id}"))? == "DELETE 1" {
            self.post().present.remove(&id);
        } else {
            self.post().missed.push(format!("letter {id} was not found with the clock {clock:?}"));
        }
        Ok(())
    }
}
