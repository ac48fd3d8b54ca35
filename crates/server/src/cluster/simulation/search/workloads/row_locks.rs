//! Locks many rows in each mode and across savepoints, so that the locks spill, and lets another session try to take
//! them.
//!
//! A failover can take a transaction's locks, but the transaction must then fail at its commit. One that has lost a lock
//! therefore writes that into its *report row*, which must never commit.

use std::collections::BTreeMap;

use atoll_macros::dyn_async;
use atoll_sim::Rng;

use super::application::{Application, index_at};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload, ensure};

/// The rows with lower keys are the report rows.
const FIRST_LOCKED_KEY: usize = 8;

/// The modes from the weakest to the strongest. Two of them conflict if their positions add up to at least 3.
const MODES: [&str; 4] = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"];

/// The position of the mode in which each row is locked.
type Held = BTreeMap<usize, usize>;

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(RowLocks {
        application: Application::draw("row_locks", rng),
        placement: Placement::draw(shape, rng),
        rows: one_of(rng, &[30, 60, 120]),
    }))
}

struct RowLocks {
    application: Application<()>,
    placement: Placement,
    rows: usize,
}

/// Returns a query that locks some of the free rows, and the position of its mode.
fn draw_query(rng: &mut Rng) -> (String, usize) {
    let mode = rng.below(MODES.len());
    let divisor = 1 + rng.below(3);
    let condition = format!("id >= {FIRST_LOCKED_KEY} AND id % {divisor} = {}", rng.below(divisor));
    (format!("SELECT id FROM row_locks WHERE {condition} FOR {} SKIP LOCKED", MODES[mode]), mode)
}

#[dyn_async]
impl Workload for RowLocks {
    fn clients(&self) -> usize {
        2
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "row_locks".into(), key: "id", indexable: vec!["report"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let statements = [
            format!("CREATE TABLE row_locks (id int PRIMARY KEY, report text) {}", self.placement.clause("id")),
            format!("INSERT INTO row_locks SELECT id, '' FROM generate_series(0, {} - 1) id", self.rows),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let report_row = cx.rng.below(FIRST_LOCKED_KEY);
        let mut txn = self.application.start(cx, ()).await?;
        txn.begin().await?;
        let mut held = Held::new();
        for _ in 0..3 {
            txn.command("SAVEPOINT before_locks").await?;
            let (sql, mode) = draw_query(txn.rng());
            let reply = txn.query(&sql).await?;
            if txn.rng().chance(300) {
                txn.command("ROLLBACK TO before_locks").await?;
                continue;
            }
            for row in &reply.rows {
                let strongest = held.entry(index_at(row, 0)).or_insert(mode);
                *strongest = mode.max(*strongest);
            }
        }
        let (sql, mode) = draw_query(txn.rng());
        let mut other = txn.another_client();
        let taken = other.query(&sql).await?;
        let is_lost = |key: &usize| held.get(key).is_some_and(|own| *own + mode >= 3);
        let lost = taken.iter().map(|row| index_at(row, 0)).find(is_lost);
        let report = lost.map_or_else(String::new, |key| format!("{} has lost row {key};", txn.id));
        txn.query(&format!("UPDATE row_locks SET report = report || '{report}' WHERE id = {report_row}")).await?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let reports = cx.client.query("SELECT report FROM row_locks WHERE report <> ''").await?;
        ensure(reports.is_empty(), || format!("transactions have committed without their locks: {reports:?}"))?;
        // The rows between locked ones stay free. A lock timeout that persists fails the run.
        let even = cx.client.query("BEGIN; SELECT id FROM row_locks WHERE id % 2 = 0 FOR UPDATE").await?.len();
        let odd = cx.client.another().query("SELECT id FROM row_locks WHERE id % 2 = 1 FOR UPDATE").await?.len();
        cx.client.query("ROLLBACK").await?;
        ensure(even + odd == self.rows, || format!("two sessions have locked {even} and {odd} rows"))
    }
}
