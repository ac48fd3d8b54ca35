//! Rewrites all rows of a table in one transaction. With lowered thresholds, its changes spill and commit as files.
//!
//! A transaction first updates the *guard row*, which lists its writers. The last of them determines all other rows, so
//! a reader notices a part of a transaction, a change that was rolled back, or a deleted row that has returned.

use atoll_macros::dyn_async;
use atoll_sim::Rng;

use super::application::{Application, Transaction, TransactionId, index_at, text_at};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Rewrites {
        application: Application::draw("rewrites", rng),
        placement: Placement::draw(shape, rng),
        rows: one_of(rng, &[30, 60, 120]),
    }))
}

struct Rewrites {
    /// A transaction's record says whether it writes.
    application: Application<bool>,
    placement: Placement,
    rows: usize,
}

#[dyn_async]
impl Workload for Rewrites {
    fn clients(&self) -> usize {
        2
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "rewrites".into(), key: "id", indexable: vec!["writer"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id int PRIMARY KEY, writer int, body text";
        let statements = [
            format!("CREATE TABLE rewrites ({columns}) {}", self.placement.clause("id")),
            "CREATE INDEX rewrites_by_writer ON rewrites (writer, id)".to_owned(),
            "INSERT INTO rewrites VALUES (0, NULL, '')".to_owned(),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        if cx.rng.chance(400) {
            return self.write(cx).await;
        }
        let mut txn = self.application.start(cx, false).await?;
        if txn.rng().chance(500) {
            // The snapshot ages before the rows are read.
            txn.begin_snapshot().await?;
            txn.query("SELECT id FROM rewrites WHERE id = 0").await?;
        }
        self.read(&mut txn).await?;
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, false).await?;
        self.read(&mut txn).await?;
        txn.end().await
    }
}

impl Rewrites {
    async fn write(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, true).await?;
        let id = txn.id;
        let rows = self.rows;
        let body = "repeat(md5(id::text), 8)";
        // Each writer leaves out another third of the rows. Deleting more makes it insert keys that it has deleted.
        let deleted = if txn.rng().chance(300) { "true".to_owned() } else { format!("(id + {id}) % 3 = 0") };
        let statements = [
            format!("DELETE FROM rewrites WHERE id > 0 AND {deleted}"),
            format!("UPDATE rewrites SET writer = {id} WHERE id > 0"),
            format!(
                "INSERT INTO rewrites SELECT id, {id}, {body} FROM generate_series(1, {rows}) id \
                 WHERE (id + {id}) % 3 <> 0 ON CONFLICT (id) DO NOTHING"
            ),
        ];
        txn.begin().await?;
        txn.query(&format!("UPDATE rewrites SET body = body || ' {id}' WHERE id = 0")).await?;
        for statement in &statements {
            txn.query(statement).await?;
            if txn.rng().chance(300) {
                txn.command("SAVEPOINT s").await?;
                txn.query("UPDATE rewrites SET writer = NULL WHERE id > 0").await?;
                txn.query("DELETE FROM rewrites WHERE id > 0 AND id % 2 = 0").await?;
                txn.command("ROLLBACK TO s").await?;
            }
        }
        txn.end().await
    }

    async fn read(&self, txn: &mut Transaction<'_, bool>) -> Verdict {
        let columns = "id, coalesce(writer, 1000000), CASE WHEN id = 0 THEN body ELSE '' END";
        let reply = txn.query(&format!("SELECT {columns} FROM rewrites ORDER BY id")).await?;
        let has_guard = reply.rows.first().is_some_and(|row| index_at(row, 0) == 0);
        txn.ensure(has_guard, || "the guard row is missing".to_owned())?;
        let writers = txn.observe_writers(text_at(&reply.rows[0], 2), |writes| *writes)?;
        let mut expected: Vec<(usize, TransactionId)> = Vec::new();
        if let Some(&last) = writers.last() {
            expected.extend((1..=self.rows).filter(|row| !(*row + last).is_multiple_of(3)).map(|row| (row, last)));
        }
        let found: Vec<(usize, TransactionId)> =
            reply.rows[1..].iter().map(|row| (index_at(row, 0), index_at(row, 1))).collect();
        txn.ensure(found == expected, || format!("found the rows {found:?} instead of {expected:?}"))
    }
}
