//! Changes rows within nested savepoints, with errors and partial rollbacks, and compares each result with a model.
//!
//! A transaction first updates the *guard row* of a range of keys, and thus has that range to itself. The guard lists
//! its writers. The model starts from what the last of them has recorded, and so also checks that one's commit.
//!
//! A failover can take a transaction's locks, and others may then change its range. Such a transaction must fail at
//! its commit. A deviation from the model is therefore a violation once a reader finds that its transaction committed.

use std::collections::{BTreeMap, BTreeSet};

use atoll_macros::dyn_async;
use atoll_model::{Error, probes};
use atoll_sim::Rng;

use super::application::{Application, Transaction, has_sqlstate, index_at, text_at};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{
    Context, Failure, Shape, SharedTable, Verdict, Workload, ensure, is_transient,
};

const RANGES: usize = 3;
/// The keys of a range, of which the first is its guard's. The unique values of its rows are from the same range.
const RANGE_SIZE: usize = 6;

/// The state of a range within a transaction. A rollback to a savepoint restores all of it.
#[derive(Clone, Debug, Default)]
struct Model {
    /// The key of the guard row, or `None` for a transaction that changes nothing.
    guard: Option<usize>,
    /// The unique value of each row.
    rows: BTreeMap<usize, usize>,
    locked: BTreeSet<usize>,
    /// The first deviation from the model. The transaction then tries to commit at once.
    deviation: Option<String>,
}

/// A statement, and what the model predicts for it.
struct Prediction {
    sql: String,
    /// The number of rows, or the SQLSTATE.
    result: Result<u64, &'static str>,
}

impl Model {
    /// Draws a change, and applies it as if it succeeds.
    fn draw_change(&mut self, guard: usize, rng: &mut Rng) -> Prediction {
        let key = guard + 1 + rng.below(RANGE_SIZE - 1);
        let value = guard + rng.below(RANGE_SIZE);
        let exists = self.rows.contains_key(&key);
        let is_taken = self.rows.iter().any(|(other, own)| *other != key && *own == value);
        let insert = format!("INSERT INTO savepoints VALUES ({key}, {value})");
        let in_range = format!("id > {guard} AND id < {guard} + {RANGE_SIZE}");
        let (sql, result) = match rng.below(9) {
            0 | 1 => (insert, if exists || is_taken { Err("23505") } else { self.put(key, value) }),
            2 => {
                let sql = format!("{insert} ON CONFLICT (id) DO UPDATE SET code = excluded.code");
                (sql, if is_taken { Err("23505") } else { self.put(key, value) })
            }
            3 | 4 => {
                let result = match (exists, is_taken) {
                    (false, _) => Ok(0),
                    (true, true) => Err("23505"),
                    (true, false) => self.put(key, value),
                };
                (format!("UPDATE savepoints SET code = {value} WHERE id = {key}"), result)
            }
            5 => {
                self.locked.extend(self.rows.remove(&key).map(|_| key));
                (format!("DELETE FROM savepoints WHERE id = {key}"), Ok(exists.into()))
            }
            6 => {
                self.locked.extend(exists.then_some(key));
                (format!("SELECT id FROM savepoints WHERE id = {key} FOR UPDATE"), Ok(exists.into()))
            }
            // The statement fails after it has changed all rows.
            7 => {
                let delete = format!("DELETE FROM savepoints WHERE {in_range} RETURNING id");
                (format!("WITH gone AS ({delete}) SELECT 1 / (count(*) - count(id)) FROM gone"), Err("22012"))
            }
            // An exception block is a savepoint too.
            _ => {
                let body = format!("DELETE FROM savepoints WHERE {in_range}; {insert}; RAISE division_by_zero");
                (format!("DO $$ BEGIN {body}; EXCEPTION WHEN division_by_zero THEN NULL; END $$"), Ok(0))
            }
        };
        Prediction { sql, result }
    }

    fn put(&mut self, key: usize, value: usize) -> Result<u64, &'static str> {
        self.rows.insert(key, value);
        self.locked.insert(key);
        Ok(1)
    }
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Savepoints {
        application: Application::draw("savepoints", rng),
        placement: Placement::draw(shape, rng),
        max_operations: one_of(rng, &[6, 12, 20]),
    }))
}

struct Savepoints {
    application: Application<Model>,
    placement: Placement,
    max_operations: u64,
}

#[dyn_async]
impl Workload for Savepoints {
    fn clients(&self) -> usize {
        RANGES
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![SharedTable { name: "savepoints".into(), key: "id", indexable: vec!["code"] }]
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let columns = "id int PRIMARY KEY, code int UNIQUE, writers text";
        let statements = [
            format!("CREATE TABLE savepoints ({columns}) {}", self.placement.clause("id")),
            format!("INSERT INTO savepoints SELECT n * {RANGE_SIZE}, NULL, '' FROM generate_series(0, {RANGES} - 1) n"),
        ];
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let guard = cx.rng.below(RANGES) * RANGE_SIZE;
        let mut txn = self.application.start(cx, Model { guard: Some(guard), ..Model::default() }).await?;
        txn.begin().await?;
        let id = txn.id;
        let claim = format!("UPDATE savepoints SET writers = writers || ' {id}' WHERE id = {guard} RETURNING writers");
        let model = self.committed_model(&mut txn, guard, &claim).await?;
        let mut block = Block { txn, guard, model, savepoints: vec![] };
        for _ in 0..block.txn.rng().between(3, self.max_operations) {
            block.run_operation().await?;
            if block.model.deviation.is_some() {
                break;
            }
        }
        let Block { mut txn, model, .. } = block;
        txn.change_write(|recorded| *recorded = model);
        txn.end().await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        for guard in (0..RANGES).map(|range| range * RANGE_SIZE) {
            let mut txn = self.application.start(cx, Model::default()).await?;
            txn.begin().await?;
            let sql = format!("SELECT writers FROM savepoints WHERE id = {guard}");
            let model = self.committed_model(&mut txn, guard, &sql).await?;
            let mut block = Block { txn, guard, model, savepoints: vec![] };
            block.compare_rows().await?;
            block.txn.ensure(block.model.deviation.is_none(), || format!("{:?}", block.model))?;
            block.txn.roll_back().await?;
        }
        check_release_of_locks(cx).await
    }
}

impl Savepoints {
    /// Runs a query for the writers of a guard row, and returns the model that the last other one has left.
    async fn committed_model(&self, txn: &mut Transaction<'_, Model>, guard: usize, sql: &str) -> Verdict<Model> {
        let reply = txn.query(sql).await?;
        txn.ensure(reply.count == 1, || format!("guard {guard} does not have one row"))?;
        let writers = txn.observe_writers(text_at(&reply.rows[0], 0), |model| model.guard == Some(guard))?;
        let mut model = Model { guard: Some(guard), ..Model::default() };
        if let Some(last) = writers.into_iter().rfind(|writer| *writer != txn.id) {
            let Model { rows, deviation, .. } = self.application.with_records(|records| records[last].write.clone());
            txn.ensure_about(&[last], deviation.is_none(), || format!("{last} has committed after {deviation:?}"))?;
            model.rows = rows;
        }
        Ok(model)
    }
}

/// Checks that a rollback to a savepoint releases row locks. During the steps, a failed transaction or a background job
/// could explain a wait. Now a lock timeout that persists fails the run.
async fn check_release_of_locks(cx: &mut Context) -> Verdict {
    let lock = "SELECT id FROM savepoints FOR UPDATE";
    let expected = cx.client.query(&format!("BEGIN; SAVEPOINT a; {lock}; ROLLBACK TO a")).await?.len();
    let found = cx.client.another().query(lock).await?.len();
    ensure(found == expected, || format!("another session has locked {found} of {expected} released rows"))?;
    cx.client.query("ROLLBACK").await?;
    Ok(())
}

/// A transaction block that has a range to itself.
struct Block<'a> {
    txn: Transaction<'a, Model>,
    guard: usize,
    model: Model,
    /// The model at each savepoint. A savepoint's name is its position.
    savepoints: Vec<Model>,
}

impl Block<'_> {
    async fn run_operation(&mut self) -> Verdict {
        let depth = self.savepoints.len();
        let savepoint = self.txn.rng().below(depth.max(1));
        match self.txn.rng().below(12) {
            0 | 1 => self.set_savepoint().await,
            2 | 3 if depth > 0 => self.roll_back_to(savepoint).await,
            4 if depth > 0 => {
                self.savepoints.truncate(savepoint);
                self.txn.command(&format!("RELEASE s{savepoint}")).await.map(drop)
            }
            5 => self.compare_rows().await,
            6 => self.try_to_steal_lock().await,
            _ => self.change().await,
        }
    }

    async fn set_savepoint(&mut self) -> Verdict {
        self.txn.command(&format!("SAVEPOINT s{}", self.savepoints.len())).await?;
        self.savepoints.push(self.model.clone());
        Ok(())
    }

    async fn roll_back_to(&mut self, savepoint: usize) -> Verdict {
        self.savepoints.truncate(savepoint + 1);
        self.model = self.savepoints[savepoint].clone();
        self.txn.command(&format!("ROLLBACK TO s{savepoint}")).await.map(drop)
    }

    async fn change(&mut self) -> Verdict {
        let mut changed = self.model.clone();
        let Prediction { sql, result: predicted } = changed.draw_change(self.guard, self.txn.rng());
        if predicted.is_err() && self.savepoints.is_empty() {
            self.set_savepoint().await?;
        }
        let result = match self.txn.query(&sql).await {
            Ok(reply) => Ok(reply.count),
            Err(Failure::Statement(error)) if !self.savepoints.is_empty() => Err(error),
            result if has_sqlstate(&result, "23505") => {
                return Err(Failure::Pending("only a commit could show that the error was wrong".into()));
            }
            Err(failure) => return Err(failure),
        };
        match &result {
            Ok(_) => self.model = changed,
            Err(_) => self.roll_back_to(self.savepoints.len() - 1).await?,
        }
        if result.as_ref().is_err_and(is_transient) {
            // The transaction must now keep all that it did before the savepoint, or fail to commit.
            probes::rare("workload savepoints: continues after a transient error");
            return Ok(());
        }
        let found = result.as_ref().copied().map_err(Error::sqlstate);
        self.expect(found == predicted, || format!("{sql} has returned {found:?} instead of {predicted:?}"));
        Ok(())
    }

    fn expect(&mut self, condition: bool, deviation: impl FnOnce() -> String) {
        if !condition {
            self.model.deviation = Some(deviation());
        }
    }

    /// Reads the rows by their keys or by their unique values.
    async fn compare_rows(&mut self) -> Verdict {
        let guard = self.guard;
        let all: Vec<String> = (guard..guard + RANGE_SIZE).map(|number| number.to_string()).collect();
        let condition = match self.txn.rng().below(3) {
            0 => format!("id > {guard} AND id < {guard} + {RANGE_SIZE}"),
            1 => format!("id IN ({})", all[1..].join(", ")),
            _ => format!("code IN ({})", all.join(", ")),
        };
        let reply = self.txn.query(&format!("SELECT id, code FROM savepoints WHERE {condition} ORDER BY id")).await?;
        let found: Vec<_> = reply.rows.iter().map(|row| (index_at(row, 0), index_at(row, 1))).collect();
        let expected = Vec::from_iter(self.model.rows.clone());
        self.expect(found == expected, || format!("a query has found {found:?} instead of {expected:?}"));
        Ok(())
    }

    /// Lets another session lock the free rows of the range for a moment.
    async fn try_to_steal_lock(&mut self) -> Verdict {
        let guard = self.guard;
        let in_range = format!("id >= {guard} AND id < {guard} + {RANGE_SIZE}");
        let mut thief = self.txn.another_client();
        let result = thief.query(&format!("SELECT id FROM savepoints WHERE {in_range} FOR UPDATE SKIP LOCKED")).await;
        let stolen: Vec<usize> = result?.iter().map(|row| index_at(row, 0)).collect();
        let has_kept_locks = stolen.iter().all(|key| *key != guard && !self.model.locked.contains(key));
        self.expect(has_kept_locks, || format!("another session has locked {stolen:?}"));
        Ok(())
    }
}
