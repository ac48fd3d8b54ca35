//! Runs one transaction according to the run's habits, records its outcome, and checks what it has seen.
//!
//! A step can return any error at once. Its session is then closed, and the transaction's record is already correct.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::OnceLock;
use std::time::Duration;

use atoll_e2e::list_append::forms::parse_list;
use atoll_model::{clock, probes};
use atoll_ports::task::delay_point;
use atoll_sim::Rng;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::habits::{ASYNCHRONOUS_COMMITS, Habits, Isolation, SnapshotSource};
use super::outcomes::{Outcomes, Record, TransactionId, Window};
use super::prepared::TransactionManager;
use super::results::{has_sqlstate, text_at};
use crate::cluster::simulation::client::{Client, Reply};
use crate::cluster::simulation::search::draw::{millis_between, one_of, scaled_between};
use crate::cluster::simulation::search::workload::{Context, Failure, Outcome, Verdict, ensure, outcome_of};
use crate::cluster::simulation::world;

/// Shortly after a start, a commit can count as up to five seconds later than it was.
const MAX_COMMIT_LEAD_MICROS: i64 = 6_000_000;

/// The length to which statements and results are cut in the evidence.
const MAX_NOTED_CHARS: usize = 600;

/// The state that the transactions of one workload share. `W` describes what one of them writes.
pub struct Application<W> {
    habits: Habits,
    outcomes: Outcomes<W>,
    manager: TransactionManager,
    /// The snapshot that a transaction has exported and probably still holds.
    export: Mutex<Option<(String, Window)>>,
    /// A time at which the setup had certainly committed, in microseconds since the Unix epoch.
    set_up_by: OnceLock<i64>,
}

impl<W: Debug> Application<W> {
    pub fn draw(workload: &str, rng: &mut Rng) -> Self {
        Application {
            habits: Habits::draw(rng),
            outcomes: Outcomes::new(world::now),
            manager: TransactionManager::new(workload),
            export: Mutex::default(),
            set_up_by: OnceLock::new(),
        }
    }

    /// Makes all transactions use one isolation level.
    pub fn restrict_to(&mut self, isolation: Isolation) {
        self.habits.levels = vec![isolation];
    }

    /// Lets some sessions commit without waiting for the disk. No snapshot needs to contain their transactions.
    pub fn allow_asynchronous_commits(&mut self) {
        self.habits.settings.push(ASYNCHRONOUS_COMMITS.to_owned());
    }

    pub async fn set_up(&self, cx: &mut Context, statements: &[String]) -> Verdict {
        tracing::info!(habits = ?self.habits, ?statements, "setting up a workload");
        for sql in statements {
            cx.client.query(sql).await?;
        }
        self.set_up_by.get_or_init(|| clock::now() + MAX_COMMIT_LEAD_MICROS);
        Ok(())
    }

    /// Ends the prepared transactions that remain after the last step.
    pub async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.manager.finish_all(&mut cx.client, &self.outcomes).await
    }

    /// Reads the records of all transactions, in the order of their IDs.
    pub fn with_records<T>(&self, read: impl FnOnce(&[Record<W>]) -> T) -> T {
        self.outcomes.with_records(read)
    }

    /// Returns a transaction that consists of one statement, unless the caller begins a block.
    pub async fn start<'a>(&'a self, cx: &'a mut Context, write: W) -> Verdict<Transaction<'a, W>> {
        // New settings would cost more than most statements, so a session keeps its first ones.
        if cx.client.settings().is_empty() {
            cx.client.configure(self.habits.draw_settings(&mut cx.rng)).await?;
        }
        let isolation = self.habits.isolation_in(cx.client.settings());
        if cx.rng.chance(300) {
            self.manager.finish_open(&mut cx.client, &self.outcomes).await?;
        }
        let id = self.outcomes.open(write, !cx.client.settings().contains(ASYNCHRONOUS_COMMITS));
        self.outcomes.note(id, &format!("at node {}: {}", cx.node, cx.client.settings()));
        Ok(Transaction { application: self, cx, id, isolation, kind: Kind::Statement, window: None })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Statement,
    Block,
    ReadOnly,
    /// AS OF SYSTEM TIME.
    Past,
    /// The snapshot may lack the commits from this instant on.
    Recent(usize),
}

pub struct Transaction<'a, W> {
    application: &'a Application<W>,
    cx: &'a mut Context,
    pub id: TransactionId,
    pub isolation: Isolation,
    kind: Kind,
    /// The window of the last query's snapshot.
    window: Option<Window>,
}

impl<W: Debug> Transaction<'_, W> {
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.cx.rng
    }

    /// Returns a client of the same node that takes no part in the transaction.
    pub fn another_client(&self) -> Client {
        self.cx.client.another()
    }

    /// Changes the description of what the transaction writes. Describe a write before sending it.
    pub fn change_write(&self, change: impl FnOnce(&mut W)) {
        self.application.outcomes.change_write(self.id, change);
    }

    /// Returns the present instant.
    pub fn now(&self) -> usize {
        self.application.outcomes.now()
    }

    pub fn window(&self) -> Window {
        self.window.expect("the transaction has run a query")
    }

    pub async fn begin(&mut self) -> Verdict {
        self.kind = Kind::Block;
        self.command("BEGIN").await.map(drop)
    }

    /// Begins a block for half of the transactions that have only one statement.
    pub async fn begin_sometimes(&mut self) -> Verdict {
        if self.rng().chance(500) { self.begin().await } else { Ok(()) }
    }

    /// Begins a read-only block whose queries share a snapshot, which may be an earlier one.
    pub async fn begin_snapshot(&mut self) -> Verdict {
        self.kind = Kind::ReadOnly;
        self.isolation = self.isolation.max(Isolation::RepeatableRead);
        let earliest = *self.application.set_up_by.get().expect("the workload is set up");
        match one_of(&mut self.cx.rng, &self.application.habits.snapshot_sources) {
            SnapshotSource::Past if earliest < clock::now() => self.begin_in_past(earliest).await,
            SnapshotSource::Recent if earliest < clock::now() => self.begin_recent(earliest).await,
            SnapshotSource::Present | SnapshotSource::Past | SnapshotSource::Recent => {
                let sql = format!("BEGIN ISOLATION LEVEL {} READ ONLY", self.isolation.name());
                self.command(&sql).await.map(drop)
            }
            SnapshotSource::Shared => self.share_snapshot().await,
        }
    }

    async fn begin_in_past(&mut self, earliest: i64) -> Verdict {
        self.kind = Kind::Past;
        let age = scaled_between(self.rng(), 1000, 15_000_000).cast_signed();
        let micros = (clock::now() - age).max(earliest);
        let result = self.command(&format!("BEGIN AS OF SYSTEM TIME {micros}000")).await;
        if has_sqlstate(&result, "22023") && clock::now() < micros {
            return Err(Failure::Pending("the clock has stepped back".into()));
        }
        result.map(drop)
    }

    async fn begin_recent(&mut self, earliest: i64) -> Verdict {
        // The bound keeps the snapshot after the setup.
        let millis = scaled_between(self.rng(), 64, 8000).min((clock::now() - earliest).unsigned_abs() / 1000);
        let begin =
            format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL atoll.max_staleness = '{millis}ms'");
        // A node keeps a recent snapshot only once a reader has asked for it.
        self.command(&format!("{begin}; SELECT 1; COMMIT")).await?;
        sleep(millis_between(self.rng(), 10, 2000)).await;
        // A node's clock may be slow by a hundredth.
        let age = Duration::from_millis(millis) * 102 / 100;
        self.kind = Kind::Recent(self.application.outcomes.first_within(age));
        self.command(&begin).await.map(drop)
    }

    async fn share_snapshot(&mut self) -> Verdict {
        self.command("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
        let export = self.application.export.lock().take();
        if let Some((name, window)) = export {
            let result = self.command(&format!("SET TRANSACTION SNAPSHOT '{name}'")).await;
            if has_sqlstate(&result, "22023") {
                return Err(Failure::Pending("the exporter of a snapshot has ended".into()));
            }
            self.window = Some(window);
            return result.map(|_| probes::rare("workload: imports a snapshot"));
        }
        let reply = self.query("SELECT pg_export_snapshot()").await?;
        let name = text_at(&reply.rows[0], 0).to_owned();
        *self.application.export.lock() = Some((name.clone(), self.window()));
        sleep(millis_between(self.rng(), 200, 3000)).await;
        self.application.export.lock().take_if(|(current, _)| *current == name);
        Ok(())
    }

    /// Runs a statement that uses a snapshot. Outside a block, it also requests the commit.
    pub async fn query(&mut self, sql: &str) -> Verdict<Reply> {
        let outcomes = &self.application.outcomes;
        if self.kind == Kind::Statement {
            outcomes.submit(self.id);
        } else {
            self.pause().await;
        }
        let after = match self.kind {
            // The clocks say too little about the past to require any commit after the setup.
            Kind::Past => 0,
            Kind::Recent(instant) => instant,
            Kind::Statement | Kind::Block | Kind::ReadOnly => outcomes.now(),
        };
        let result = self.send(sql).await;
        if self.isolation == Isolation::ReadCommitted || self.window.is_none() {
            self.window = Some(Window { after, before: outcomes.now() });
        }
        if self.kind == Kind::Statement && result.is_err() {
            outcomes.end(self.id, outcome_of(&result))?;
        }
        self.allow_expired_snapshot(result)
    }

    async fn pause(&mut self) {
        if let Some(pause) = self.application.habits.draw_pause(&mut self.cx.rng) {
            sleep(pause).await;
        }
    }

    /// Runs a statement of a block that takes no snapshot.
    pub async fn command(&mut self, sql: &str) -> Verdict<Reply> {
        let result = self.send(sql).await;
        self.allow_expired_snapshot(result)
    }

    fn allow_expired_snapshot(&self, result: atoll_model::Result<Reply>) -> Verdict<Reply> {
        match result {
            Err(error) if self.kind == Kind::Past && error.sqlstate() == "72000" => {
                Err(Failure::Pending(error.to_string()))
            }
            result => Ok(result?),
        }
    }

    async fn send(&mut self, sql: &str) -> atoll_model::Result<Reply> {
        let outcomes = &self.application.outcomes;
        let shorten = |text: &str| text.chars().take(MAX_NOTED_CHARS).collect::<String>();
        outcomes.note(self.id, &shorten(sql));
        let result = self.cx.client.execute(sql).await;
        let response = match &result {
            Ok(Reply { rows, tag, count, .. }) => format!("-> {tag} {count} {rows:?}"),
            Err(error) => format!("-> {} {error}", error.sqlstate()),
        };
        outcomes.note(self.id, &shorten(&response));
        match (self.kind, result.as_ref().map(|reply| reply.tag)) {
            (Kind::Statement, Ok("INSERT" | "UPDATE" | "DELETE" | "MERGE" | "CALL")) | (Kind::Block, Ok("COMMIT")) => {
                probes::rare("client: a commit is acknowledged");
            }
            _ => {}
        }
        result
    }

    /// Ends a transaction whose statements have succeeded. A block may instead be rolled back, or stay prepared.
    pub async fn end(&mut self) -> Verdict {
        let Application { habits, outcomes, .. } = self.application;
        if self.kind == Kind::Block {
            // Only the commit can notice a failover at this point.
            self.pause().await;
            delay_point("client: before COMMIT").await;
        }
        match self.kind {
            Kind::Statement => return outcomes.end(self.id, Outcome::Committed),
            Kind::Block if self.cx.rng.chance(habits.rollback_share) => return self.roll_back().await,
            Kind::Block if self.isolation != Isolation::Serializable && self.cx.rng.chance(habits.prepared_share) => {
                return self.prepare().await;
            }
            Kind::Past => probes::rare("workload: reads at a past time"),
            Kind::Block | Kind::ReadOnly | Kind::Recent(_) => {}
        }
        outcomes.submit(self.id);
        let result = self.send("COMMIT").await;
        outcomes.end(self.id, outcome_of(&result))?;
        let tag = result?.tag;
        self.ensure(tag == "COMMIT", || format!("COMMIT has returned {tag}"))
    }

    pub async fn roll_back(&mut self) -> Verdict {
        if self.kind == Kind::Statement { Ok(()) } else { self.command("ROLLBACK").await.map(drop) }
    }

    async fn prepare(&mut self) -> Verdict {
        let Application { manager, outcomes, .. } = self.application;
        let result = self.command(&manager.enlist(self.id)).await;
        if has_sqlstate(&result, "0A000") {
            return Err(Failure::Pending("the sites of the transaction cannot keep it prepared".into()));
        }
        result?;
        manager.decide(self.id, self.cx.rng.chance(850));
        if self.cx.rng.chance(200) {
            // Another client ends it, probably on another node.
            return Ok(());
        }
        delay_point("client: before a prepared transaction is ended").await;
        manager.finish(&mut self.cx.client, outcomes, self.id).await
    }

    /// Returns a violation with the transaction's statements and results, unless the condition holds.
    pub fn ensure(&self, condition: bool, message: impl FnOnce() -> String) -> Verdict {
        self.ensure_about(&[], condition, message)
    }

    /// Like [`Transaction::ensure`], with the evidence about further transactions.
    pub fn ensure_about(&self, others: &[TransactionId], condition: bool, message: impl FnOnce() -> String) -> Verdict {
        ensure(condition, || self.application.outcomes.evidence(&message(), &[&[self.id], others].concat()))
    }

    /// Checks that the last query may have seen another transaction.
    pub fn confirm_seen(&self, id: TransactionId) -> Verdict {
        self.application.outcomes.confirm_seen(self.id, self.window(), id)
    }

    /// Checks that the last query may have missed the transactions for which `is_missing` returns true.
    pub fn confirm_missed(&self, is_missing: impl Fn(TransactionId, &W) -> bool) -> Verdict {
        self.application.outcomes.confirm_missed(self.id, self.window(), is_missing)
    }

    /// Checks a query that has seen exactly these transactions, among those whose writes `concern` its result.
    pub fn observe(&self, seen: &[TransactionId], concern: impl Fn(&W) -> bool) -> Verdict {
        let mut distinct = BTreeSet::new();
        for id in seen.iter().copied() {
            self.ensure_about(&[id], distinct.insert(id), || format!("transaction {id} has taken effect twice"))?;
            let is_relevant = self.application.with_records(|all| all.get(id).is_some_and(|own| concern(&own.write)));
            self.ensure_about(&[id], is_relevant, || format!("transaction {id} has not written what was read"))?;
            if id != self.id {
                self.confirm_seen(id)?;
            }
        }
        self.confirm_missed(|id, write| concern(write) && !distinct.contains(&id))
    }

    /// Like [`Transaction::observe`], for a text to which each writer of a row appends its ID. Returns those IDs.
    pub fn observe_writers(&self, writers: &str, concern: impl Fn(&W) -> bool) -> Verdict<Vec<TransactionId>> {
        let parsed = parse_list(writers);
        self.ensure(parsed.is_some(), || format!("{writers:?} is not a list of transactions"))?;
        let ids = parsed.unwrap_or_default();
        self.observe(&ids, concern).map(|()| ids)
    }
}
