//! Appends to lists and reads them, at one or several isolation levels, in the forms of the end-to-end tests.
//!
//! Each read is checked at once for missing and uncommitted elements. The final check searches the whole history for
//! the anomalies that the levels forbid.

mod history;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use atoll_e2e::list_append::Operation;
use atoll_e2e::list_append::forms::{self, APPENDS, READS};
use atoll_macros::dyn_async;
use atoll_model::probes;
use atoll_sim::Rng;

use super::application::{Application, Isolation, Transaction, has_sqlstate, index_at, text_at};
use crate::cluster::simulation::client::Reply;
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload};
use history::{Access, Accesses};

/// An element is the ID of its transaction times this number, plus the position of its statement.
const MAX_STATEMENTS: usize = 10;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let mut application = Application::draw("lists", rng);
    let mut patterns = [PATTERNS.to_vec(), subset(rng, &PATTERNS)].concat();
    // No other workload checks serializability, and a write skew needs two suitable transactions at once.
    if rng.chance(300) {
        application.restrict_to(Isolation::Serializable);
        patterns.extend([Pattern::Skew; 10]);
    }
    Some(Box::new(Lists {
        application,
        patterns,
        placement: Placement::draw(shape, rng),
        // Without a form that inserts, all lists would stay empty.
        appends: [subset(rng, &APPENDS), vec![one_of(rng, &inserting_forms())]].concat(),
        reads: subset(rng, &READS[1..]),
        active_keys: one_of(rng, &[2, 3, 6]),
        appends_per_key: one_of(rng, &[4, 12, 40]),
        append_count: AtomicUsize::new(0),
        latest_key: AtomicUsize::new(0),
        final_lists: OnceLock::new(),
        transactions_per_step: one_of(rng, &[1, 2, 3]),
    }))
}

fn inserting_forms() -> Vec<&'static str> {
    APPENDS.into_iter().filter(|form| form.contains("INSERT")).collect()
}

/// The form of a transaction.
#[derive(Clone, Copy)]
enum Pattern {
    Statement,
    Block,
    /// Reads, and then an append. Two such transactions are likely to attempt a write skew.
    Skew,
    /// A lock, and then an append. A participant that only holds the lock must vote too.
    Guarded,
    Snapshot,
}

const PATTERNS: [Pattern; 6] =
    [Pattern::Statement, Pattern::Statement, Pattern::Block, Pattern::Skew, Pattern::Guarded, Pattern::Snapshot];

#[derive(Clone, Copy)]
enum Action {
    Append,
    Read,
    /// A read that locks its row.
    Lock,
}

fn draw_action(rng: &mut Rng) -> Action {
    match rng.below(20) {
        0 => Action::Lock,
        1..8 => Action::Read,
        _ => Action::Append,
    }
}

struct Lists {
    application: Application<Accesses>,
    /// The patterns, each as often as it is drawn.
    patterns: Vec<Pattern>,
    placement: Placement,
    appends: Vec<&'static str>,
    /// The queries that lock nothing.
    reads: Vec<(&'static str, usize)>,
    /// The number of keys in use at a time.
    active_keys: usize,
    /// The number of appends after which a new key replaces the oldest.
    appends_per_key: usize,
    append_count: AtomicUsize,
    /// The key of the last append that has returned.
    latest_key: AtomicUsize,
    final_lists: OnceLock<BTreeMap<usize, Vec<usize>>>,
    transactions_per_step: usize,
}

#[dyn_async]
impl Workload for Lists {
    fn clients(&self) -> usize {
        5
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "lists".into(), key: "k", indexable: vec!["unique_k", "indexed_k", "v"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        self.application.set_up(cx, &forms::setup(&self.placement.clause("k"))).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        for _ in 0..self.transactions_per_step {
            self.run_transaction(cx).await?;
        }
        Ok(())
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Accesses::default()).await?;
        let query = one_of(txn.rng(), &self.reads);
        read(&mut txn, query, self.latest_key.load(Ordering::Relaxed)).await?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Accesses::default()).await?;
        let reply = txn.query("SELECT k, v FROM lists").await?;
        let lists = parse_lists(&txn, &reply)?;
        txn.end().await?;
        // The other nodes have the same history, and only need to show the same lists.
        if let Some(first) = self.final_lists.get() {
            return txn.ensure(*first == lists, || format!("another node has returned the lists {first:?}"));
        }
        self.final_lists.get_or_init(|| lists.clone());
        self.application.with_records(|records| history::check(records, lists))
    }
}

impl Lists {
    async fn run_transaction(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Accesses::default()).await?;
        let length = txn.rng().between(2, 4) as usize;
        let pattern = one_of(txn.rng(), &self.patterns);
        match pattern {
            Pattern::Statement => {}
            Pattern::Block | Pattern::Skew | Pattern::Guarded => txn.begin().await?,
            Pattern::Snapshot => txn.begin_snapshot().await?,
        }
        let plan = match pattern {
            Pattern::Statement => vec![draw_action(txn.rng())],
            Pattern::Block => (0..length).map(|_| draw_action(txn.rng())).collect(),
            Pattern::Skew => vec![Action::Read, Action::Read, Action::Append],
            Pattern::Guarded => vec![Action::Lock, Action::Append],
            Pattern::Snapshot => vec![Action::Read; length],
        };
        for (position, action) in plan.into_iter().enumerate() {
            let oldest_key = self.append_count.load(Ordering::Relaxed) / self.appends_per_key;
            let key = oldest_key + txn.rng().below(self.active_keys);
            match action {
                Action::Append => self.append(&mut txn, key, position).await?,
                Action::Lock => read(&mut txn, READS[0], key).await?,
                Action::Read => {
                    let query = one_of(txn.rng(), &self.reads);
                    read(&mut txn, query, key).await?;
                }
            }
        }
        txn.end().await
    }

    async fn append(&self, txn: &mut Transaction<'_, Accesses>, key: usize, position: usize) -> Verdict {
        self.append_count.fetch_add(1, Ordering::Relaxed);
        let form = one_of(txn.rng(), &self.appends);
        let element = txn.id * MAX_STATEMENTS + position;
        let sql = forms::append(form, key, element);
        let access = Access::new(&sql, txn.isolation, vec![Operation::Append(key, element)]);
        txn.change_write(|accesses| accesses.0.push(access));
        let result = txn.query(&sql).await;
        // MERGE checks no unique key in advance, and ON CONFLICT only one of the two.
        if has_sqlstate(&result, "23505") && form.contains("INSERT") {
            return Err(Failure::Pending(format!("another transaction has created list {key} first")));
        }
        let reply = result?;
        txn.ensure(reply.count <= 1, || "an append has changed several rows".into())?;
        let is_missing = reply.count == 0;
        if is_missing {
            txn.change_write(|accesses| accesses.last_mut().operations.clear());
        } else {
            self.latest_key.store(key, Ordering::Relaxed);
            probes::rare("workload lists: appends an element");
        }
        let lists_read = usize::from(is_missing || !reply.rows.is_empty());
        record_reads(txn, &reply, key..key + lists_read)
    }
}

async fn read(txn: &mut Transaction<'_, Accesses>, (form, count): (&str, usize), key: usize) -> Verdict {
    let sql = forms::read(form, key);
    txn.change_write(|accesses| accesses.0.push(Access::new(&sql, txn.isolation, vec![])));
    let reply = txn.query(&sql).await?;
    record_reads(txn, &reply, key..key + count)
}

/// Completes the record of the last statement, and checks the lists that it has returned for some keys.
fn record_reads(txn: &Transaction<'_, Accesses>, reply: &Reply, keys: std::ops::Range<usize>) -> Verdict {
    let mut lists = parse_lists(txn, reply)?;
    let mut reads = vec![];
    for key in keys {
        let list = lists.remove(&key).unwrap_or_default();
        let mut writers: Vec<usize> = list.iter().map(|element| element / MAX_STATEMENTS).collect();
        writers.dedup();
        txn.observe(&writers, |accesses| accesses.appends_to(key))?;
        reads.push(Operation::Read(key, list));
    }
    txn.ensure(lists.is_empty(), || "a query has returned a list that it has not asked for".into())?;
    let period = (txn.window().after, txn.now());
    txn.change_write(|accesses| {
        let access = accesses.last_mut();
        access.operations.extend(reads);
        access.period = Some(period);
    });
    Ok(())
}

fn parse_lists(txn: &Transaction<'_, Accesses>, reply: &Reply) -> Verdict<BTreeMap<usize, Vec<usize>>> {
    let parsed = reply.rows.iter().filter_map(|row| Some((index_at(row, 0), forms::parse_list(text_at(row, 1))?)));
    let lists: BTreeMap<_, _> = parsed.collect();
    txn.ensure(lists.len() == reply.rows.len(), || "a key is not unique, or its list is malformed".into())?;
    Ok(lists)
}
