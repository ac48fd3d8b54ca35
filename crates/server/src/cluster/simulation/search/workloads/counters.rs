//! Increments a few hot counters, mostly with the single statements that the server forwards, commits remotely and
//! repeats by itself.
//!
//! Each increment adds 1 to the `hits` of its counter, and its own power of two to the `total`. Every read therefore
//! shows exactly which increments it contains, however many have an unknown outcome. One that is applied twice leaves
//! more hits than bits.

use atoll_macros::dyn_async;
use atoll_model::{Row, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::application::{Application, Isolation, Transaction, TransactionId, index_at, integer_at};
use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const COUNTERS: usize = 16;
/// The increments of one counter. A `bigint` has room for the carry of one that is applied twice.
const MAX_INCREMENTS: usize = 60;

const ROUTINES: &str = "
    CREATE FUNCTION counters_add(counter int, amount bigint) RETURNS SETOF counters LANGUAGE sql
        AS 'UPDATE counters SET hits = hits + 1, total = total + amount WHERE id = counter RETURNING *';
    CREATE PROCEDURE counters_rewrite(counter int, amount bigint) LANGUAGE plpgsql AS $$
    DECLARE old counters;
    BEGIN
        SELECT * INTO STRICT old FROM counters WHERE id = counter FOR UPDATE;
        UPDATE counters SET hits = old.hits + 1, total = old.total + amount WHERE id = counter;
    END $$";

/// Statements that add `:a` to counter `:k`.
const INCREMENTS: [&str; 7] = [
    "UPDATE counters SET hits = hits + 1, total = total + :a WHERE id = :k",
    "UPDATE counters SET hits = hits + 1, total = total + :a WHERE id = :k RETURNING *",
    "UPDATE counters SET hits = hits + 1, total = total + :a WHERE id + 0 = :k",
    "INSERT INTO counters VALUES (:k, 1, :a) \
     ON CONFLICT (id) DO UPDATE SET hits = counters.hits + 1, total = counters.total + excluded.total",
    "WITH old AS (DELETE FROM counters WHERE id = :k RETURNING *) \
     INSERT INTO counters SELECT id, hits + 1, total + :a FROM old",
    "SELECT * FROM counters_add(:k, :a)",
    "CALL counters_rewrite(:k, :a)",
];

/// Queries, each with the number of counters that it returns.
const READS: [(&str, usize); 3] = [
    ("SELECT * FROM counters WHERE id = :k", 1),
    ("SELECT * FROM counters WHERE id IN (:k, :k # 1)", 2),
    ("SELECT * FROM counters", COUNTERS),
];

/// The counters that a transaction increments.
type Incremented = Vec<usize>;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Counters {
        application: Application::draw("counters", rng),
        placement: Placement::draw(shape, rng),
        forms: subset(rng, &INCREMENTS),
        hot_count: one_of(rng, &[1, 2, 4]),
        increments: Mutex::new(vec![vec![]; COUNTERS]),
    }))
}

struct Counters {
    application: Application<Incremented>,
    placement: Placement,
    forms: Vec<&'static str>,
    /// The number of counters in use at a time.
    hot_count: usize,
    /// For each counter, the transaction that adds each bit.
    increments: Mutex<Vec<Vec<TransactionId>>>,
}

#[dyn_async]
impl Workload for Counters {
    fn clients(&self) -> usize {
        5
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "counters".into(), key: "id", indexable: vec!["hits", "total"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let statements = [
            format!(
                "CREATE TABLE counters (id int PRIMARY KEY, hits int, total bigint) {}",
                self.placement.clause("id")
            ),
            format!("INSERT INTO counters SELECT id, 0, 0 FROM generate_series(0, {COUNTERS} - 1) id"),
            ROUTINES.to_owned(),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let Some(counter) = self.draw_counter(&mut cx.rng) else { return self.check(cx).await };
        if cx.rng.chance(800) {
            let mut txn = self.application.start(cx, vec![]).await?;
            match txn.rng().below(10) {
                0 => self.read_and_write(&mut txn, counter).await?,
                1 | 2 => self.increment_several(&mut txn).await?,
                _ => self.increment(&mut txn, counter).await?,
            }
            txn.end().await?;
        }
        // A read right after the acknowledgement races with the last steps of the commit.
        let read = one_of(&mut cx.rng, &READS);
        self.read(cx, read, counter).await
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        let counter = self.draw_counter(&mut cx.rng).unwrap_or(COUNTERS - 1);
        let read = one_of(&mut cx.rng, &READS);
        self.read(cx, read, counter).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        self.read(cx, READS[2], 0).await
    }
}

impl Counters {
    /// Returns the first counters that have room for the increments of all clients.
    fn hot_counters(&self) -> Vec<usize> {
        let increments = self.increments.lock();
        let has_room = |counter: &usize| increments[*counter].len() + 2 * self.clients() < MAX_INCREMENTS;
        (0..COUNTERS).filter(has_room).take(self.hot_count).collect()
    }

    fn draw_counter(&self, rng: &mut Rng) -> Option<usize> {
        rng.pick(&self.hot_counters()).copied()
    }

    /// Returns the amount that a transaction must add to a counter.
    fn assign_bit(&self, txn: &Transaction<'_, Incremented>, counter: usize) -> i64 {
        txn.change_write(|counters| counters.push(counter));
        let writers = &mut self.increments.lock()[counter];
        writers.push(txn.id);
        1 << (writers.len() - 1)
    }

    async fn increment(&self, txn: &mut Transaction<'_, Incremented>, counter: usize) -> Verdict {
        let amount = self.assign_bit(txn, counter);
        let form = one_of(txn.rng(), &self.forms);
        let reply = txn.query(&form.replace(":k", &counter.to_string()).replace(":a", &amount.to_string())).await?;
        txn.ensure(reply.count == 1 || reply.tag == "CALL", || "an increment has not changed one row".into())?;
        for row in &reply.rows {
            txn.ensure(integer_at(row, 2) & amount != 0, || "an increment has not returned its own result".into())?;
            self.check_row(txn, row)?;
        }
        probes::rare("workload counters: increments a counter");
        Ok(())
    }

    async fn increment_several(&self, txn: &mut Transaction<'_, Incremented>) -> Verdict {
        txn.begin().await?;
        let mut counters = self.hot_counters();
        // The opposite order causes deadlocks.
        if txn.rng().chance(200) {
            counters.reverse();
        }
        for counter in counters {
            self.increment(txn, counter).await?;
        }
        Ok(())
    }

    /// Computes the new value in the client. A lock or the isolation level must prevent a lost update.
    async fn read_and_write(&self, txn: &mut Transaction<'_, Incremented>, counter: usize) -> Verdict {
        txn.begin().await?;
        let locks = txn.isolation == Isolation::ReadCommitted || txn.rng().chance(500);
        let clause = if locks { one_of(txn.rng(), &["FOR UPDATE", "FOR NO KEY UPDATE", "FOR SHARE"]) } else { "" };
        let reply = txn.query(&format!("SELECT * FROM counters WHERE id = {counter} {clause}")).await?;
        txn.ensure(reply.count == 1, || format!("counter {counter} does not have one row"))?;
        let row = &reply.rows[0];
        self.check_row(txn, row)?;
        let hits = integer_at(row, 1) + 1;
        let total = integer_at(row, 2) + self.assign_bit(txn, counter);
        let reply =
            txn.query(&format!("UPDATE counters SET hits = {hits}, total = {total} WHERE id = {counter}")).await?;
        txn.ensure(reply.count == 1, || format!("counter {counter} has vanished"))
    }

    async fn read(&self, cx: &mut Context, (form, count): (&str, usize), counter: usize) -> Verdict {
        let mut txn = self.application.start(cx, vec![]).await?;
        let reply = txn.query(&form.replace(":k", &counter.to_string())).await?;
        txn.ensure(reply.rows.len() == count, || format!("expected {count} counters"))?;
        reply.rows.iter().try_for_each(|row| self.check_row(&txn, row))?;
        txn.end().await
    }

    fn check_row(&self, txn: &Transaction<'_, Incremented>, row: &Row) -> Verdict {
        let counter = index_at(row, 0);
        let total = integer_at(row, 2);
        let writers = self.increments.lock()[counter].clone();
        let seen: Vec<_> = (0..writers.len()).filter(|bit| total & (1 << bit) != 0).map(|bit| writers[bit]).collect();
        let is_sum = total >> writers.len() == 0 && seen.len() == index_at(row, 1);
        txn.ensure(is_sum, || format!("{row:?} is no sum of distinct increments; the bits belong to {writers:?}"))?;
        txn.observe(&seen, |counters| counters.contains(&counter))
    }
}
