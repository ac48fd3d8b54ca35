//! Chooses and encodes the part of a plan that is shipped.
//!
//! Invariant: the host needs neither a catalog nor a session. The plan already has its views, policies and settings,
//! and the session's node checks the privileges.

use crate::lower::wire::{
    DecodedRelation, References, WireEnvironment, read_item, read_relation, write_item, write_relation,
};
use crate::node_address::address;
use crate::read::plan_format;
use crate::row::history::History;
use crate::row::plan::RowPlan;
use crate::row::program::Program;
use crate::row::shipment::{Pause, Shipment};
use crate::row::stored_table::StoredTable;
use crate::schema::Source;
use atoll_model::ColumnMask;
use atoll_ports::group::Blob;
use atoll_ports::shipping::ShippedTable;
use atoll_ports::site::{LockMode, LockWait, Replica};
use atoll_sql::algebra::{self, Action, ColumnId, IndexKind, Modify, Relation, RowLock};
use atoll_sql::types::Settings;
use atoll_sql::types::TimestampTz;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

#[derive(Serialize, Deserialize)]
struct Header {
    environment: WireEnvironment,
    /// For each table, the fragment that the statement names instead of it.
    fragments: Vec<Option<usize>>,
    target: Option<Target>,
}

/// The rows that an UPDATE or DELETE will lock. The host locks them in advance.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) table: usize,
    /// The position of the row ID among the result's columns.
    pub(super) column: usize,
    pub(super) mode: LockMode,
    /// The positions that the change needs.
    pub(super) needed: ColumnMask,
}

/// What precedes the parameters of an execution.
#[derive(Serialize, Deserialize)]
pub(super) struct Arguments {
    /// In microseconds since the Unix epoch, as is `statement_start`.
    pub(super) transaction_start: i64,
    pub(super) statement_start: i64,
    /// The number of checks for an interrupt after which the host declines the query.
    pub(super) max_checks: Option<u32>,
    pub(super) max_rows: Option<usize>,
    /// The names and values of the settings that the plan lacks and needs.
    pub(super) settings: Vec<(String, String)>,
}

/// Returns a whole query, or the input of a change together with that change.
pub(super) fn shipped_part<'p>(plan: &RowPlan, program: &'p Program) -> Option<(&'p Relation, Option<&'p Modify>)> {
    let mut relation = &program.algebra.root;
    if !plan.writes() {
        return Some((relation, None));
    }
    while let Relation::Project(input, _) | Relation::Map(input, _) = relation {
        relation = input;
    }
    match relation {
        Relation::Modify(input, modify) if !plan.locks_rows => Some((&**input, Some(&**modify))),
        _ => None,
    }
}

impl Shipment {
    /// Encodes a plan for any group that has all the fragments of a run. Returns `None` if it cannot be shipped.
    pub(super) fn of(plan: &RowPlan, program: &Program) -> Option<Shipment> {
        let needs_session = plan.has_effects || plan.summary.locks_ahead();
        if needs_session || !plan.sources.versioned.is_empty() {
            return None;
        }
        let (relation, change) = shipped_part(plan, program)?;
        let mut body = Vec::new();
        let References { tables: bound, session_calls } = write_relation(relation, &program.algebra, &mut body)?;
        let columns = relation.columns();
        let operators = relation.operators();
        let target = match change {
            Some(modify) => Some(Target::of(modify, &bound, &columns, plan.large_values.locked)?),
            None => None,
        };
        let locks: Vec<&RowLock> = operators.iter().copied().flat_map(row_locks).collect();
        let mut tables = Vec::new();
        let mut fragments = Vec::new();
        for own in &bound {
            let (table, fragment) = match plan.source(own).ok()? {
                _ if plan.find_table(own).is_some_and(|stored| stored.names.is_some()) => return None,
                Source::Table(table) if !table.fragments.is_empty() => (table.clone(), None),
                Source::Fragment(table, position) => (table.clone(), Some(*position)),
                _ => return None,
            };
            let is_target = change.is_some_and(|modify| modify.table.oid == own.oid);
            let is_locked = is_target || locks.iter().any(|lock| lock.table.oid == own.oid);
            tables.push(ShippedTable { table, is_locked });
            fragments.push(fragment);
        }
        let environment =
            WireEnvironment::new(&plan.settings, TimestampTz::from_unix_micros(atoll_model::clock::now()))?;
        let mut encoded = Vec::new();
        write_item(&(plan_format(), Header { environment, fragments, target }), &mut encoded)?;
        encoded.append(&mut body);
        let always_waits = locks.iter().all(|lock| lock.wait == algebra::LockWait::Block);
        let wait = if always_waits { LockWait::Wait } else { LockWait::NoWait };
        (!tables.is_empty()).then(|| Shipment {
            id: rand::random(),
            encoded: Blob(encoded.into()),
            lock_wait: tables.iter().any(|own| own.is_locked).then_some(wait),
            tables,
            relation: address(relation),
            columns,
            session_calls,
            repeats_lookups: operators.into_iter().any(repeats_lookups),
            has_graphs: bound
                .iter()
                .flat_map(|own| &own.indexes)
                .any(|index| matches!(index.kind, IndexKind::Graph(_))),
            is_sent: AtomicBool::new(false),
            pause: Pause::default(),
        })
    }
}

fn row_locks(operator: &Relation) -> &[RowLock] {
    match operator {
        Relation::Lock(_, locks) => locks,
        _ => &[],
    }
}

fn repeats_lookups(operator: &Relation) -> bool {
    match operator {
        Relation::Join(join) => join.lateral && !algebra::scans(&join.right).is_empty(),
        Relation::Recursion(recursion) => !algebra::scans(&recursion.step).is_empty(),
        _ => false,
    }
}

impl Target {
    /// Returns `None` unless the change locks every row of its input.
    fn of(modify: &Modify, tables: &[Arc<algebra::Table>], columns: &[ColumnId], needed: ColumnMask) -> Option<Target> {
        let mode = match modify.actions.as_slice() {
            [(None, Action::Update(_))] => LockMode::NoKeyExclusive,
            [(None, Action::Delete)] => LockMode::Exclusive,
            _ => return None,
        };
        let row_id = modify.old_row.as_ref()?.row_id;
        let table = tables.iter().position(|table| table.oid == modify.table.oid)?;
        Some(Target { table, column: columns.iter().position(|column| *column == row_id)?, mode, needed })
    }
}

/// The shipped part of a plan, on the host.
pub(super) struct HostedPlan {
    pub(super) relation: DecodedRelation,
    pub(super) tables: Vec<Arc<StoredTable>>,
    pub(super) settings: Settings,
    pub(super) target: Option<Target>,
    pub(super) history: History,
}

impl HostedPlan {
    /// Returns `None` for a plan from another release.
    pub(super) fn decode(mut bytes: &[u8], replicas: &[Replica]) -> Option<HostedPlan> {
        if read_item::<String>(&mut bytes)? != plan_format() {
            return None;
        }
        let Header { environment, fragments, target } = read_item::<Header>(&mut bytes)?;
        let relation = read_relation(bytes)?;
        let mut tables = Vec::new();
        for (number, bound) in relation.tables.iter().enumerate() {
            tables.push(Arc::new(StoredTable::new(bound, &replicas.get(number)?.table, *fragments.get(number)?)));
        }
        Some(HostedPlan {
            relation,
            tables,
            settings: environment.settings().ok()?,
            target,
            history: History::default(),
        })
    }
}
