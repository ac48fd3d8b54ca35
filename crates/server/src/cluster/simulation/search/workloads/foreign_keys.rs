//! Clients insert and delete the rows of three tables, each of which refers to the one before.
//!
//! A row has the ID of the transaction that inserts it, and keeps its parent. Invariant under test: no snapshot has an
//! orphan, and a committed row is missing only if it or, with a cascade, one of its ancestors may have been deleted.

use std::collections::{BTreeMap, BTreeSet};

use atoll_macros::dyn_async;
use atoll_model::{Row, probes};
use atoll_sim::Rng;

use super::application::{Application, Record, Transaction, TransactionId, Window, has_sqlstate, index_at};
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement::Placement;
use crate::cluster::simulation::search::workload::{Context, Shape, SharedTable, Verdict, Workload};

const TABLES: [&str; 3] = ["constraints_parents", "constraints_children", "constraints_grandchildren"];

const ACTIONS: [&str; 5] = [
    "ON DELETE CASCADE",
    "ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED",
    "ON DELETE RESTRICT",
    "ON DELETE NO ACTION",
    "DEFERRABLE INITIALLY DEFERRED",
];

/// The number of the newest rows of a table among which the clients choose.
const HOT_ROWS: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    Nothing,
    /// `level` is the position of the table.
    Insert {
        level: usize,
        parent: Option<TransactionId>,
    },
    Delete(Vec<TransactionId>),
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(ForeignKeys {
        application: Application::draw("foreign_keys", rng),
        placements: [(); 3].map(|()| Placement::draw(shape, rng)),
        action: if rng.chance(400) { ACTIONS[0] } else { one_of(rng, &ACTIONS) },
        referenced_column: one_of(rng, &["id", "code"]),
        has_indexes: rng.chance(500),
    }))
}

struct ForeignKeys {
    application: Application<Change>,
    placements: [Placement; 3],
    action: &'static str,
    /// The primary key, or a unique column with the same values.
    referenced_column: &'static str,
    /// True if an index finds the children of a row.
    has_indexes: bool,
}

#[dyn_async]
impl Workload for ForeignKeys {
    fn clients(&self) -> usize {
        5
    }

    fn tables(&self) -> Vec<SharedTable> {
        TABLES.map(|name| SharedTable { name: name.into(), key: "id", indexable: vec!["code", "parent"] }).into()
    }

    async fn set_up(&self, cx: &mut Context) -> Verdict {
        let ForeignKeys { action, referenced_column, .. } = self;
        let unique = if *referenced_column == "code" { "UNIQUE" } else { "" };
        let mut statements = vec![];
        let mut reference = String::new();
        for (table, placement) in TABLES.into_iter().zip(&self.placements) {
            let columns = format!("id int PRIMARY KEY, code int {unique}, parent int {reference}");
            statements.push(format!("CREATE TABLE {table} ({columns}) {}", placement.clause("id")));
            if self.has_indexes && !reference.is_empty() {
                statements.push(format!("CREATE INDEX ON {table} (parent)"));
            }
            reference = format!("REFERENCES {table} ({referenced_column}) {action}");
        }
        self.application.set_up(cx, &statements).await
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let level = one_of(&mut cx.rng, &[0, 0, 1]);
        let Some(row) = self.draw_row(level, &mut cx.rng) else { return self.insert(cx, 0, None).await };
        match cx.rng.below(12) {
            0 | 1 => self.insert(cx, 0, None).await,
            2..7 => self.insert(cx, level + 1, Some(row)).await,
            7..10 => {
                let level = one_of(&mut cx.rng, &[level, level, level + 1]);
                let rows = [(); 2].map(|()| self.draw_row(level, &mut cx.rng));
                let count = one_of(&mut cx.rng, &[1, 1, 2]);
                self.delete(cx, level, rows.into_iter().flatten().take(count).collect()).await
            }
            10 => self.check(cx).await,
            _ => self.audit_in_parts(cx).await,
        }
    }

    async fn read_latest(&self, cx: &mut Context) -> Verdict {
        self.check(cx).await
    }

    async fn conclude(&self, cx: &mut Context) -> Verdict {
        self.application.conclude(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Change::Nothing).await?;
        let reply = txn.query(&TABLES.map(select_rows).join(" UNION ALL ")).await?;
        self.audit(&txn, &reply.rows)?;
        txn.end().await
    }
}

impl ForeignKeys {
    fn cascades(&self) -> bool {
        self.action.contains("CASCADE")
    }

    /// Returns a recent row of a table. Its insert may be in progress or may have failed.
    fn draw_row(&self, level: usize, rng: &mut Rng) -> Option<TransactionId> {
        let is_at_level = |change: &Change| matches!(change, Change::Insert { level: own, .. } if *own == level);
        let newest: Vec<TransactionId> = self.application.with_records(|records| {
            (0..records.len()).rev().filter(|id| is_at_level(&records[*id].write)).take(HOT_ROWS).collect()
        });
        rng.pick(&newest).copied()
    }

    async fn insert(&self, cx: &mut Context, level: usize, parent: Option<TransactionId>) -> Verdict {
        let mut txn = self.application.start(cx, Change::Insert { level, parent }).await?;
        let id = txn.id;
        let reference = parent.map_or("NULL".to_owned(), |parent| parent.to_string());
        let sql = format!("INSERT INTO {} VALUES ({id}, {id}, {reference})", TABLES[level]);
        let after = txn.now();
        txn.begin_sometimes().await?;
        let result = match txn.query(&sql).await {
            Ok(_) => txn.end().await,
            Err(failure) => Err(failure),
        };
        let Some(parent) = parent.filter(|_| has_sqlstate(&result, "23503")) else { return result };
        probes::rare("workload foreign_keys: a parent is missing");
        let window = Window { after, before: txn.now() };
        let exists = self.application.with_records(|records| self.must_exist(records, parent, window));
        txn.ensure_about(&[parent], !exists, || format!("row {parent} was reported missing, but exists"))?;
        txn.roll_back().await
    }

    async fn delete(&self, cx: &mut Context, level: usize, rows: Vec<TransactionId>) -> Verdict {
        let mut txn = self.application.start(cx, Change::Delete(rows.clone())).await?;
        let after = txn.now();
        txn.begin_sometimes().await?;
        let result = self.delete_and_end(&mut txn, level, &rows).await;
        if self.cascades() || !has_sqlstate(&result, "23503") {
            return result;
        }
        probes::rare("workload foreign_keys: a parent has children");
        let window = Window { after, before: txn.now() };
        let has_child = self.application.with_records(|records| {
            let is_child = |id: &usize| parent_of(records, *id).is_some_and(|parent| rows.contains(&parent));
            (0..records.len()).filter(is_child).any(|id| may_exist(records, id, window))
        });
        txn.ensure(has_child, || format!("rows {rows:?} were reported to have a child, but have none"))?;
        txn.roll_back().await
    }

    async fn delete_and_end(&self, txn: &mut Transaction<'_, Change>, level: usize, rows: &[TransactionId]) -> Verdict {
        let ids: Vec<String> = rows.iter().map(ToString::to_string).collect();
        let condition = if ids.is_empty() { "false".to_owned() } else { format!("id IN ({})", ids.join(", ")) };
        let reply = txn.query(&format!("DELETE FROM {} WHERE {condition} RETURNING id", TABLES[level])).await?;
        let deleted: Vec<TransactionId> = reply.rows.iter().map(|row| index_at(row, 0)).collect();
        let window = txn.window();
        for row in rows {
            let is_lost = !deleted.contains(row)
                && self.application.with_records(|records| {
                    // The records count this transaction's own delete as possible.
                    self.must_exist_despite(records, *row, window, Some(txn.id))
                });
            txn.ensure_about(&[*row], !is_lost, || format!("row {row} exists, but was not deleted"))?;
        }
        for row in &deleted {
            txn.confirm_seen(*row)?;
        }
        txn.confirm_missed(
            |_, change| matches!(change, Change::Delete(rows) if rows.iter().any(|row| deleted.contains(row))),
        )?;
        txn.change_write(|change| *change = Change::Delete(deleted));
        txn.end().await
    }

    async fn audit_in_parts(&self, cx: &mut Context) -> Verdict {
        let mut txn = self.application.start(cx, Change::Nothing).await?;
        txn.begin_snapshot().await?;
        let mut rows = vec![];
        for table in TABLES {
            rows.extend(txn.query(&select_rows(table)).await?.rows);
        }
        self.audit(&txn, &rows)?;
        txn.end().await
    }

    /// Checks the rows of all tables.
    fn audit(&self, txn: &Transaction<'_, Change>, rows: &[Row]) -> Verdict {
        let parent_in = |row: &Row| (!row[1].is_null()).then(|| index_at(row, 1));
        let parents: BTreeMap<_, _> = rows.iter().map(|row| (index_at(row, 0), parent_in(row))).collect();
        txn.ensure(parents.len() == rows.len(), || "a row exists twice".into())?;
        for (id, parent) in &parents {
            txn.confirm_seen(*id)?;
            let expected = self.application.with_records(|records| parent_of(records, *id));
            txn.ensure_about(&[*id], *parent == expected, || format!("row {id} has parent {parent:?}"))?;
            if let Some(parent) = parent.filter(|parent| !parents.contains_key(parent)) {
                let mut culprits =
                    self.application.with_records(|records| deleters(records, parent).collect::<Vec<_>>());
                culprits.extend([*id, parent]);
                return txn.ensure_about(&culprits, false, || format!("row {id} is an orphan of row {parent}"));
            }
        }
        let window = txn.window();
        let required: BTreeSet<TransactionId> = self
            .application
            .with_records(|records| (0..records.len()).filter(|id| self.must_exist(records, *id, window)).collect());
        txn.confirm_missed(|id, change| match change {
            Change::Nothing => false,
            Change::Insert { .. } => required.contains(&id) && !parents.contains_key(&id),
            Change::Delete(deleted) => deleted.iter().any(|row| parents.contains_key(row)),
        })
    }

    fn must_exist(&self, records: &[Record<Change>], row: TransactionId, window: Window) -> bool {
        self.must_exist_despite(records, row, window, None)
    }

    /// Returns true if every snapshot in a window has a row, unless transaction `ignored` has deleted it.
    fn must_exist_despite(
        &self,
        records: &[Record<Change>],
        row: TransactionId,
        window: Window,
        ignored: Option<TransactionId>,
    ) -> bool {
        let ancestors = std::iter::successors(Some(row), |id| parent_of(records, *id).filter(|_| self.cascades()));
        let mut deleters = ancestors.flat_map(|id| deleters(records, id)).filter(|id| Some(*id) != ignored);
        records[row].must_be_in(window) && !deleters.any(|id| records[id].may_be_in(window))
    }
}

fn select_rows(table: &str) -> String {
    format!("SELECT id, parent FROM {table}")
}

fn parent_of(records: &[Record<Change>], row: TransactionId) -> Option<TransactionId> {
    if let Change::Insert { parent, .. } = records[row].write { parent } else { None }
}

/// Returns the transactions that have tried to delete a row by its ID.
fn deleters(records: &[Record<Change>], row: TransactionId) -> impl Iterator<Item = TransactionId> {
    (0..records.len()).filter(move |id| matches!(&records[*id].write, Change::Delete(rows) if rows.contains(&row)))
}

/// Returns true if some snapshot in a window may have a row, provided that deletes do not cascade.
fn may_exist(records: &[Record<Change>], row: TransactionId, window: Window) -> bool {
    records[row].may_be_in(window) && !deleters(records, row).any(|id| records[id].must_be_in(window))
}
