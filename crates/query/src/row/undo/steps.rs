//! Locks the rows of a logged transaction, compares them with the log, and sorts their inverse changes into steps.
//!
//! Invariant: an error names a row only if the caller's policies show it.

use super::caller::Caller;
use super::chunks::{Changes, into_versions, last_version, next_chunk, versions};
use super::definitions::{convert, is_assignable};
use super::net::NetChanges;
use super::policies::RowPolicy;
use crate::row::bound::plan::RowPlan;
use crate::row::execution::computed::Computer;
use crate::row::loading::bulk::BulkInsert;
use crate::row::nested::is_same_row;
use atoll_model::{
    ColumnMask, Error, ErrorKind, Exclusion, Fragmentation, PolicyCommand, Result, Row, RowPlacement, Table, Value,
    text,
};
use atoll_ports::cluster::FragmentKeys;
use atoll_ports::scheduler;
use atoll_ports::site::{LockMode, RowChange};
use atoll_ports::spool::Spool;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of rows that the error of a conflict lists, and the number of characters that it shows of each value.
const MAX_LISTED_ROWS: usize = 100;
const MAX_LISTED_CHARACTERS: usize = 64;

/// The numbers of changed rows in a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// The inserted rows.
    pub inserted: u64,
    /// The updated rows.
    pub updated: u64,
    /// The deleted rows.
    pub deleted: u64,
}

/// The inverse changes of one table. Their old rows are locked.
pub(super) struct TableSteps {
    pub(super) table: Arc<Table>,
    /// The server's INSERT into the table, which has its constraints.
    pub(super) plan: Arc<RowPlan>,
    pub(super) counts: RowCounts,
    pub(super) deletes: Spool<Changes>,
    /// The updates that keep all unique values.
    pub(super) updates: Spool<Changes>,
    /// The updates that may take a unique value from each other.
    pub(super) exchanges: Spool<Changes>,
    /// The insertions that complete updates whose old rows are deleted.
    pub(super) reinserts: Spool<Changes>,
    pub(super) inserts: Spool<Changes>,
}

/// Returns the steps of each table, unless a row has changed since.
pub(super) async fn prepare(caller: Caller<'_>, changes: NetChanges) -> Result<Vec<TableSteps>> {
    let tables: Vec<Arc<Table>> = changes.tables().map(|own| own.logged.clone()).collect();
    let mut reader = changes.into_reader(caller.cx)?;
    let mut conflicts = Conflicts::default();
    let mut all = Vec::new();
    for logged in tables {
        let missing = || Error::internal(format!("locked table \"{}\" has disappeared", logged.name));
        let table = caller.definitions.catalog().tables().get(&logged.id).ok_or_else(missing)?;
        let mut inverter = Inverter::new(caller, table)?;
        loop {
            let chunk = next_chunk(&mut std::iter::from_fn(|| reader.next_of(&logged).transpose()), caller.cx)?;
            if chunk.is_empty() {
                break;
            }
            let chunk = convert(chunk, &logged, table);
            let rows = lock(caller, table, &chunk).await?;
            for (change, current) in chunk.into_iter().zip(rows) {
                inverter.add(change, current, &mut conflicts).await?;
            }
            scheduler::yield_now().await;
        }
        all.push(inverter.steps);
    }
    conflicts.check().map(|()| all)
}

/// Locks the keys of some changes, and returns the current row of each.
async fn lock(caller: Caller<'_>, table: &Arc<Table>, changes: &[RowChange]) -> Result<Vec<Option<Row>>> {
    let mut rows = vec![None; changes.len()];
    let placements: Vec<RowPlacement> = changes.iter().map(|change| table.place(last_version(change))).collect();
    let mut by_fragment = BTreeMap::<usize, Vec<usize>>::new();
    for (index, placement) in placements.iter().enumerate() {
        if let RowPlacement::Fragment(position) = placement {
            by_fragment.entry(*position).or_default().push(index);
        }
    }
    lock_into(caller, table, changes, by_fragment, &mut rows).await?;
    // Unless the key determines the fragment, a later update may have moved the row.
    let is_placed_by_key = table.is_fragment_local(&table.key);
    for position in 0..table.fragments.len() {
        let may_be_here = |index: &usize| match placements[*index] {
            _ if rows[*index].is_some() => false,
            RowPlacement::Fragment(own) => own != position && !is_placed_by_key,
            RowPlacement::WithParent | RowPlacement::Nowhere => true,
        };
        let indexes: Vec<usize> = (0..changes.len()).filter(may_be_here).collect();
        if !indexes.is_empty() {
            lock_into(caller, table, changes, BTreeMap::from([(position, indexes)]), &mut rows).await?;
        }
    }
    Ok(rows)
}

/// Locks the keys of the changes with the given indexes, and stores their rows at these indexes.
async fn lock_into(
    caller: Caller<'_>,
    table: &Arc<Table>,
    changes: &[RowChange],
    by_fragment: BTreeMap<usize, Vec<usize>>,
    rows: &mut [Option<Row>],
) -> Result<()> {
    let mut sets: Vec<FragmentKeys> = Vec::new();
    for (position, indexes) in &by_fragment {
        sets.push((*position, indexes.iter().map(|index| table.key_of(last_version(&changes[*index]))).collect()));
    }
    if !sets.is_empty() {
        let locked = caller.cx.txn.lock_in_fragments(table, &sets, LockMode::Exclusive, ColumnMask::ALL).await?;
        by_fragment.into_values().flatten().zip(locked).for_each(|(index, locked)| rows[index] = locked.row);
    }
    Ok(())
}

/// Turns the net changes of one table into steps.
struct Inverter<'a> {
    caller: Caller<'a>,
    steps: TableSteps,
    /// The positions from which unique or exclusive values are computed.
    unique_inputs: BTreeSet<usize>,
    /// The position of the reference to a parent row, if that row has to be found in order to place this one.
    parent_reference: Option<usize>,
    visibility: RowPolicy,
    may_update: RowPolicy,
    may_delete: RowPolicy,
}

impl<'a> Inverter<'a> {
    fn new(caller: Caller<'a>, table: &Arc<Table>) -> Result<Self> {
        let plan = BulkInsert::server_plan(caller.definitions, caller.identity, table)?;
        let has_children = caller.definitions.catalog().tags().any(atoll_model::Tag::DerivedFrom(table.id));
        let parent_reference = match table.fragmentation {
            Fragmentation::Derived { column, direct: false, .. } if !has_children => table.position(column),
            _ => None,
        };
        Ok(Inverter {
            caller,
            unique_inputs: unique_inputs(caller, &plan, table),
            parent_reference,
            visibility: RowPolicy::bind(caller, table, PolicyCommand::Select, false)?,
            may_update: RowPolicy::bind(caller, table, PolicyCommand::Update, false)?,
            may_delete: RowPolicy::bind(caller, table, PolicyCommand::Delete, false)?,
            steps: TableSteps {
                table: table.clone(),
                plan,
                counts: RowCounts::default(),
                deletes: Spool::default(),
                updates: Spool::default(),
                exchanges: Spool::default(),
                reinserts: Spool::default(),
                inserts: Spool::default(),
            },
        })
    }

    /// Adds the inverse of a change whose row is now `current`, or else a conflict.
    async fn add(&mut self, change: RowChange, current: Option<Row>, conflicts: &mut Conflicts) -> Result<()> {
        let table = self.steps.table.clone();
        let cx = self.caller.cx;
        if let Some(event) = later_event(&table, versions(&change).1, current.as_ref()) {
            let row = last_version(&change);
            self.visibility.check(self.caller, row).await?;
            conflicts.add(&table, row, event);
            return Ok(());
        }
        let (before, after) = into_versions(change);
        match (before, after.zip(current)) {
            (None, None) => Ok(()),
            (None, Some((_, current))) => {
                self.may_delete.check(self.caller, &current).await?;
                self.steps.counts.deleted += 1;
                self.steps.deletes.push(RowChange::Delete(current), cx)
            }
            (Some(before), None) => {
                self.steps.counts.inserted += 1;
                self.steps.inserts.push(RowChange::Insert(as_new_row(&table, before)?), cx)
            }
            (Some(before), Some((after, current))) => {
                self.may_update.check(self.caller, &current).await?;
                self.steps.counts.updated += 1;
                self.add_update(&table, before, &after, current)
            }
        }
    }

    fn add_update(&mut self, table: &Table, before: Row, after: &Row, old: Row) -> Result<()> {
        let cx = self.caller.cx;
        let mut new = old.clone();
        let mut changed = Vec::new();
        for (position, value) in before.into_iter().enumerate() {
            if is_assignable(&table.columns[position]) && !value.is_same_as(&after[position]) {
                new[position] = require_value(table, value)?;
                changed.push(position);
            }
        }
        if self.parent_reference.is_some_and(|position| changed.contains(&position)) {
            // The row's current parent may be deleted before its earlier one is inserted.
            self.steps.deletes.push(RowChange::Delete(old), cx)?;
            self.steps.reinserts.push(RowChange::Insert(as_new_row(table, new)?), cx)
        } else if changed.iter().any(|position| self.unique_inputs.contains(position)) {
            self.steps.exchanges.push(RowChange::Update { old, new }, cx)
        } else {
            self.steps.updates.push(RowChange::Update { old, new }, cx)
        }
    }
}

fn unique_inputs(caller: Caller<'_>, plan: &RowPlan, table: &Table) -> BTreeSet<usize> {
    let all = || (0..table.columns.len()).collect::<Vec<_>>();
    let mut positions = BTreeSet::new();
    for index in table.indexes.iter().filter(|index| index.unique || Exclusion::of(table, index).is_some()) {
        positions.extend(index.columns.iter().filter_map(|id| table.position(*id)));
        if !index.hidden.is_empty() {
            let inputs = Computer::new(plan, caller.cx, table).and_then(|computer| computer.inputs(index));
            positions.extend(inputs.unwrap_or_else(|_| all()));
        }
    }
    if positions.iter().any(|position| table.columns[*position].expression.is_some()) {
        positions.extend(all());
    }
    positions
}

/// Returns what has happened to a row that the transaction left as `expected`, if anything.
fn later_event(table: &Table, expected: Option<&Row>, current: Option<&Row>) -> Option<&'static str> {
    let (expected, current) = match (expected, current) {
        (None, None) => return None,
        (None, Some(_)) => return Some("inserted"),
        (Some(_), None) => return Some("deleted"),
        (Some(expected), Some(current)) => (expected, current),
    };
    let is_same = |at: usize| {
        expected[at].is_same_as(&current[at])
            || (expected[at].is_unread()
                && is_same_row(Some(&vec![expected[at].clone()]), Some(&vec![current[at].clone()])))
    };
    (0..current.len()).any(|at| is_assignable(&table.columns[at]) && !is_same(at)).then_some("updated")
}

/// Clears the values that an insertion computes. A hidden key stays, so that earlier transactions can be undone too.
pub(super) fn as_new_row(table: &Table, row: Row) -> Result<Row> {
    let mut new = Vec::with_capacity(row.len());
    for (column, value) in table.columns.iter().zip(row) {
        let is_kept = is_assignable(column) || table.key.contains(&column.id);
        new.push(if is_kept { require_value(table, value)? } else { Value::Null });
    }
    Ok(new)
}

fn require_value(table: &Table, value: Value) -> Result<Value> {
    if !value.is_unread() {
        return Ok(value);
    }
    let message =
        format!("a large value that the transaction has removed from table \"{}\" is not available", table.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail("Its row has got another key or table since the preceding backup.")
        .hint("Use RESTORE TABLE with AS OF to get the earlier rows."))
}

/// The rows that have changed since the transaction.
#[derive(Default)]
struct Conflicts {
    count: u64,
    lines: Vec<String>,
}

impl Conflicts {
    fn add(&mut self, table: &Table, row: &Row, event: &str) {
        self.count += 1;
        if self.lines.len() >= MAX_LISTED_ROWS {
            return;
        }
        let mut positions = if table.has_hidden_key() { (0..row.len()).collect() } else { table.key_positions() };
        positions.retain(|at| !table.columns[*at].hidden && !row[*at].is_unread());
        let names: Vec<&str> = positions.iter().map(|at| table.columns[*at].name.as_str()).collect();
        let show = |at: &usize| -> String {
            let text =
                if row[*at].is_null() { "null".to_owned() } else { text::to_text(&table.columns[*at].ty, &row[*at]) };
            text.chars().take(MAX_LISTED_CHARACTERS).collect()
        };
        let values: Vec<String> = positions.iter().map(show).collect();
        let names = names.join(", ");
        let values = values.join(", ");
        self.lines.push(format!("Row ({names})=({values}) of table \"{}\" has been {event}.", table.name));
    }

    fn check(mut self) -> Result<()> {
        let message = match self.count {
            0 => return Ok(()),
            1 => "cannot undo the transaction because 1 of its rows has changed since".to_owned(),
            count => format!("cannot undo the transaction because {count} of its rows have changed since"),
        };
        if self.count > self.lines.len() as u64 {
            self.lines.push(format!("Only the first {MAX_LISTED_ROWS} rows are listed."));
        }
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail(self.lines.join("\n"))
            .hint("Undo the later transactions first, or repair the rows with the values from atoll.logged_changes."))
    }
}
