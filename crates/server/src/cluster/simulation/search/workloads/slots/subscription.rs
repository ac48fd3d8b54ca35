//! What the consumer of one slot has received. It survives the nodes, as a subscriber's database does.
//!
//! Invariants under test:
//! - The stream before a position that the consumer has reached never changes.
//! - The slot keeps each transaction until the consumer confirms it, however often it has been delivered.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_model::probes;
use atoll_ports::slots::Lsn;
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::plugins::{Message, Parser, Plugin};
use crate::cluster::simulation::search::workload::{Failure, SharedTable, Verdict, ensure};
use crate::cluster::simulation::search::workloads::capture::feed::{Delivery, Feed, Start};
use crate::cluster::simulation::search::workloads::capture::history::History;
use crate::cluster::simulation::search::workloads::capture::tables::{Change, Tables};

pub struct Subscription {
    /// The name of the slot, and of its publication if it has one.
    pub name: String,
    pub plugin: Plugin,
    tables: Vec<SharedTable>,
    start: Start,
    is_dropped: AtomicBool,
    progress: Mutex<Progress>,
}

struct Progress {
    /// The consumer has all transactions that end at or before it.
    position: Lsn,
    /// The slot is known to have advanced this far.
    confirmed: Lsn,
    /// The consumer has not asked the slot to advance any further.
    released: Lsn,
    /// The transactions by their ends.
    deliveries: BTreeMap<Lsn, Delivery>,
    /// The number of transactions that were acknowledged before a read that has reached the end of the stream.
    acknowledged: usize,
}

impl Subscription {
    pub fn new(name: String, plugin: Plugin, tables: Vec<SharedTable>, start: Start, position: Lsn) -> Subscription {
        let progress = Mutex::new(Progress {
            position,
            confirmed: position,
            released: position,
            deliveries: BTreeMap::new(),
            acknowledged: 0,
        });
        Subscription { name, plugin, tables, start, is_dropped: AtomicBool::new(false), progress }
    }

    pub fn is_dropped(&self) -> bool {
        self.is_dropped.load(Ordering::Relaxed)
    }

    /// Records that the slot is about to be dropped.
    pub fn mark_dropped(&self) {
        self.is_dropped.store(true, Ordering::Relaxed);
    }

    /// Returns the options of the output plugin.
    pub fn options(&self) -> Vec<(&'static str, &str)> {
        match self.plugin {
            Plugin::PgOutput => vec![("proto_version", "1"), ("publication_names", &self.name)],
            Plugin::TestDecoding => vec![],
        }
    }

    pub fn position(&self) -> Lsn {
        self.progress.lock().position
    }

    /// Returns the consumer's position, or the end of an earlier transaction that it has not released.
    pub fn draw_position(&self, rng: &mut Rng) -> Lsn {
        let progress = self.progress.lock();
        let ends: Vec<Lsn> = progress.deliveries.range(progress.released..).map(|(end, _)| *end).collect();
        rng.pick(&ends).copied().filter(|_| rng.chance(400)).unwrap_or(progress.position)
    }

    /// Records that the consumer is about to confirm a position.
    pub fn release(&self, position: Lsn) {
        let mut progress = self.progress.lock();
        progress.released = position.max(progress.released);
    }

    /// Records that a read has reached the end, after beginning when this many transactions had been acknowledged.
    pub fn catch_up(&self, acknowledged: usize) {
        let mut progress = self.progress.lock();
        progress.acknowledged = acknowledged.max(progress.acknowledged);
    }

    /// Records that a statement has advanced the slot.
    pub fn confirm(&self, position: Lsn) {
        let mut progress = self.progress.lock();
        progress.confirmed = position.max(progress.confirmed);
    }

    /// Prepares a read, which must deliver only the transactions that end after `from` and the confirmed position.
    pub fn receiver(&self, from: Lsn) -> Receiver<'_> {
        let last_end = from.max(self.progress.lock().confirmed);
        Receiver { subscription: self, parser: Parser::new(self.plugin), open: None, last_end }
    }

    fn deliver(&self, end: Lsn, changes: Vec<Change>) -> Verdict {
        let name = &self.name;
        let mut progress = self.progress.lock();
        if end <= progress.position {
            probes::rare("workload slots: a transaction is delivered again");
            let earlier = progress.deliveries.get(&end).map(|delivery| &delivery.changes);
            return ensure(earlier == Some(&changes), || {
                format!("slot {name} has the commit {changes:?} at {end}, where it has had {earlier:?}")
            });
        }
        let delivery = Delivery { position: end.to_string(), changes, follows: progress.acknowledged };
        progress.deliveries.insert(end, delivery);
        progress.position = end;
        Ok(())
    }

    /// Returns the copied table to which a table or a partition belongs, if any.
    fn table_of(&self, relation: &str) -> Option<&SharedTable> {
        let is_partition = |suffix: &str| suffix.starts_with('_') && suffix.ends_with(|c: char| c.is_ascii_digit());
        let has_relation = |table: &&SharedTable| {
            relation.strip_prefix(table.name.as_str()).is_some_and(|suffix| suffix.is_empty() || is_partition(suffix))
        };
        self.tables.iter().filter(has_relation).max_by_key(|table| table.name.len())
    }

    /// Checks all deliveries. Unless the slot was dropped, the consumer must have read it to its end.
    pub fn check(&self, history: &History, last: &Tables) -> Verdict {
        let is_complete = !self.is_dropped();
        // Without a snapshot, only the complete deliveries show where they have begun.
        if !is_complete && matches!(self.start, Start::After(_)) {
            return Ok(());
        }
        let progress = self.progress.lock();
        let deliveries = progress.deliveries.values().collect();
        let feed = Feed {
            history,
            tables: &self.tables,
            start: &self.start,
            deliveries,
            acknowledged: progress.acknowledged,
            is_complete,
        };
        feed.check(last).map_err(|failure| Failure::Violation(format!("slot {}: {failure}", self.name)))
    }
}

/// Assembles the messages of one read into transactions.
pub struct Receiver<'a> {
    subscription: &'a Subscription,
    parser: Parser,
    /// The changes of the transaction that has begun.
    open: Option<Vec<Change>>,
    last_end: Lsn,
}

impl Receiver<'_> {
    pub fn receive(&mut self, lsn: Lsn, data: &[u8]) -> Verdict {
        let subscription = self.subscription;
        match (self.parser.parse(data), self.open.take()) {
            (Some(Message::Begin), None) => self.open = Some(vec![]),
            (Some(Message::Definition), open @ Some(_)) => self.open = open,
            (Some(Message::Change(relations, action)), Some(mut changes)) => {
                for table in relations.iter().filter_map(|relation| subscription.table_of(relation)) {
                    changes.push(Change { table: table.name.clone(), action: action.clone(), is_copy: false });
                }
                self.open = Some(changes);
            }
            (Some(Message::Commit), Some(changes)) if self.last_end < lsn => {
                self.require_received(Lsn(lsn.0 - 1))?;
                self.last_end = lsn;
                subscription.deliver(lsn, changes)?;
            }
            _ => {
                let message = data.escape_ascii();
                let place = format!("at {lsn}, after the commit at {}", self.last_end);
                return Err(Failure::Violation(format!("slot {} sends {message} {place}", subscription.name)));
            }
        }
        Ok(())
    }

    /// Records that the server has sent all transactions up to a position.
    pub fn reach(&self, position: Lsn) -> Verdict {
        self.require_received(position)?;
        let mut progress = self.subscription.progress.lock();
        progress.position = position.max(progress.position);
        Ok(())
    }

    /// Checks that the read has not skipped an unreleased transaction that an earlier one has delivered.
    fn require_received(&self, position: Lsn) -> Verdict {
        let progress = self.subscription.progress.lock();
        let start = self.last_end.max(progress.released);
        let skipped = progress.deliveries.keys().find(|end| start < **end && **end <= position);
        ensure(skipped.is_none(), || {
            format!(
                "slot {} has skipped the unconfirmed commit at {skipped:?}, after {start:?}",
                self.subscription.name
            )
        })
    }

    /// Checks that the read has ended between two transactions.
    pub fn finish(&self) -> Verdict {
        ensure(self.open.is_none(), || format!("a read of slot {} ends within a transaction", self.subscription.name))
    }
}
