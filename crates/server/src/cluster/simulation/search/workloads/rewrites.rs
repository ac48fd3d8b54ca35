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

/// A row's `parent` is its key modulo this number.
const PARENTS: usize = 4;

/// Makes a subquery search the index for each outer row, although the table is small.
const PREFER_LOOKUPS: &str =
    "SET LOCAL atoll.executor = rows; SET LOCAL enable_hashjoin = off; SET LOCAL enable_seqscan = off";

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
        let columns = "id int PRIMARY KEY, writer int, body text, parent int";
        let statements = [
            format!("CREATE TABLE rewrites ({columns}) {}", self.placement.clause("id")),
            "CREATE INDEX rewrites_by_writer ON rewrites (writer, id)".to_owned(),
            "CREATE INDEX rewrites_by_parent ON rewrites (parent, id)".to_owned(),
            "INSERT INTO rewrites VALUES (0, NULL, '', NULL)".to_owned(),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        if cx.rng.chance(400) {
            return self.write(cx).await;
        }
        let mut txn = self.application.start(cx, false).await?;
        let has_snapshot = txn.rng().chance(500);
        if has_snapshot {
            // The snapshot ages before the rows are read.
            txn.begin_snapshot().await?;
            txn.query("SELECT id FROM rewrites WHERE id = 0").await?;
        }
        let keys = self.read(&mut txn).await?;
        if has_snapshot {
            read_first_children(&mut txn, &keys).await?;
        }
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
                "INSERT INTO rewrites SELECT id, {id}, {body}, id % {PARENTS} FROM generate_series(1, {rows}) id \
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

    /// Checks all rows, and returns their keys in order, without that of the guard row.
    async fn read(&self, txn: &mut Transaction<'_, bool>) -> Verdict<Vec<usize>> {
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
        txn.ensure(found == expected, || format!("found the rows {found:?} instead of {expected:?}"))?;
        Ok(found.into_iter().map(|(key, _)| key).collect())
    }
}

/// Looks up the first rows of all parents in one statement, in a snapshot that has these keys.
async fn read_first_children(txn: &mut Transaction<'_, bool>, keys: &[usize]) -> Verdict {
    let limit = 1 + txn.rng().below(3);
    let direction = one_of(txn.rng(), &["ASC", "DESC"]);
    // No index serves this bound, so the rows that are fetched first may all fail it.
    let least: usize = one_of(txn.rng(), &[1, 1, 20]);
    let children = format!("SELECT id FROM rewrites WHERE parent = p AND id / {least} <> 0");
    // The last parent has no rows.
    let sql = format!(
        "SELECT p, child.id FROM generate_series(0, {PARENTS}) p, \
         LATERAL ({children} ORDER BY id {direction} LIMIT {limit}) child ORDER BY 1, 2 {direction}"
    );
    txn.command(PREFER_LOOKUPS).await?;
    let reply = txn.query(&sql).await?;
    let found: Vec<(usize, usize)> = reply.rows.iter().map(|row| (index_at(row, 0), index_at(row, 1))).collect();
    let mut candidates: Vec<usize> = keys.iter().copied().filter(|key| *key >= least).collect();
    if direction == "DESC" {
        candidates.reverse();
    }
    let mut expected: Vec<(usize, usize)> = Vec::new();
    for parent in 0..PARENTS {
        expected
            .extend(candidates.iter().filter(|key| **key % PARENTS == parent).take(limit).map(|key| (parent, *key)));
    }
    txn.ensure(found == expected, || format!("found the first rows {found:?} instead of {expected:?}"))
}
