//! The database as one statement sees it.
//!
//! Invariants:
//! - Scans read the catalog, which the statement does not change. Writes go to a copy of the table's heap.
//! - A scan follows every hint of its request exactly, so that a wrong hint changes the result.

use super::catalog::Definition;
use super::functions;
use super::heap::{self, Heap};
use super::planning;
use super::scope::Scope;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use atoll_sql::algebra::{Order, Plan, RoutineCall, Table, UniqueKey};
use atoll_sql::catalog::Function;
use atoll_sql::eval::{
    Announcements, Backend, Calls, ChangeTargets, Execution, Executor, LockRequest, Locked, LookupCost, Restriction,
    RowId, ScanRequest, Spilling, StoredRow, TableRows, TableSize, Triggers, WriteBatches, Writes,
};
use atoll_sql::functions::{Environment, Rows};
use atoll_sql::syntax::tree::Expr;
use atoll_sql::types::{Datum, Type};
use futures::executor::block_on;
use std::cmp::Ordering;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

pub(super) struct StatementBackend<'a> {
    scope: &'a Scope<'a>,
    changed: HashMap<u32, Heap>,
    marked: HashSet<(u32, RowId)>,
}

impl<'a> StatementBackend<'a> {
    pub fn new(scope: &'a Scope<'a>) -> Self {
        StatementBackend { scope, changed: HashMap::new(), marked: HashSet::new() }
    }

    /// Returns the new rows of each table that the statement has written to, by object ID.
    pub fn into_changes(self) -> HashMap<u32, Heap> {
        self.changed
    }

    fn current_rows(&mut self, table: &Table) -> Result<&mut Heap> {
        Ok(match self.changed.entry(table.oid) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Heap::clone(self.scope.catalog.get(table.oid)?.table()?.1)),
        })
    }
}

#[dyn_async]
impl Backend for StatementBackend<'_> {
    fn size(&self, _: &Table) -> TableSize {
        TableSize::default()
    }

    /// The tables have too few rows for the usual number of lookups before a temporary index.
    fn lookup_cost(&self, _: &Table) -> LookupCost {
        LookupCost { min_lookups: 0, ..LookupCost::LOCAL }
    }

    fn may_read_ahead(&self, _: &Table) -> bool {
        true
    }

    fn batches_lookups(&self, _: &Table) -> bool {
        planning::batches_lookups(self.scope)
    }

    fn scan(&mut self, request: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        let (_, heap) = self.scope.catalog.get(request.table.oid)?.table()?;
        let is_wanted = |row: &&heap::Row| request.restrictions.iter().all(|(at, kind)| admits(kind, &row.values[*at]));
        let mut rows: Vec<_> = heap.rows().filter(is_wanted).collect();
        let is_ordered = request.order.iter().all(|(at, _)| request.table.columns[*at].ty.id.element().is_none());
        if is_ordered {
            rows.sort_by(|a, b| {
                let orderings = request.order.iter().map(|(at, order)| compare(&a.values[*at], &b.values[*at], *order));
                orderings.fold(Ordering::Equal, Ordering::then)
            });
        }
        let rows = rows.iter().map(|row| StoredRow {
            id: request.identifies_rows.then(|| row.id.clone()),
            values: request.columns.iter().map(|column| row.values[*column].clone()).collect(),
        });
        Ok(Box::new(ScannedRows { rows: rows.collect(), is_ordered }))
    }

    /// No other session can hold a lock.
    async fn lock(&mut self, _: &Table, _: &RowId, _: LockRequest) -> Result<Locked> {
        Ok(Locked::Unchanged)
    }

    fn announcements(&mut self) -> Option<&mut dyn Announcements> {
        None
    }

    fn executor(&mut self) -> Option<&mut dyn Executor> {
        None
    }

    fn spilling(&self) -> Option<&dyn Spilling> {
        None
    }

    fn calls(&mut self) -> Option<&mut dyn Calls> {
        Some(self)
    }

    fn writes(&mut self) -> Option<&mut dyn Writes> {
        Some(self)
    }

    fn write_batches(&mut self) -> Option<&mut dyn WriteBatches> {
        None
    }

    fn change_targets(&mut self) -> Option<&mut dyn ChangeTargets> {
        None
    }

    fn triggers(&mut self, _: &Table) -> Option<&mut dyn Triggers> {
        None
    }
}

#[dyn_async]
impl Writes for StatementBackend<'_> {
    async fn find_conflict(&mut self, table: &Table, key: &UniqueKey, values: &[Datum]) -> Result<Option<StoredRow>> {
        let row = self.current_rows(table)?.find(key, values)?;
        Ok(row.map(|row| StoredRow { id: Some(row.id.clone()), values: row.values.to_vec() }))
    }

    fn normalize(&self, _: &Table, _: &mut [Datum]) -> Result<()> {
        Ok(())
    }

    fn insert(&mut self, table: &Table, values: Vec<Datum>) -> Result<RowId> {
        let settings = self.scope.settings();
        self.current_rows(table)?.insert(table, values, settings)
    }

    fn update(&mut self, table: &Table, id: &RowId, values: Vec<Datum>, _: &[usize]) -> Result<()> {
        let settings = self.scope.settings();
        self.current_rows(table)?.update(table, id, values, settings)
    }

    fn delete(&mut self, table: &Table, id: &RowId) -> Result<()> {
        self.current_rows(table)?.delete(table, id)
    }

    fn mark(&mut self, table: &Table, id: &RowId, is_changed: bool) -> Result<()> {
        let key = (table.oid, id.clone());
        if is_changed {
            self.marked.insert(key);
        } else {
            self.marked.remove(&key);
        }
        Ok(())
    }

    fn is_marked(&self, table: &Table, id: &RowId) -> Result<bool> {
        Ok(self.marked.contains(&(table.oid, id.clone())))
    }
}

#[dyn_async]
impl Calls for StatementBackend<'_> {
    async fn call_routine(&mut self, call: &RoutineCall, _arguments: Vec<Datum>, _is_implicit: bool) -> Result<Datum> {
        Err(Error::unsupported(format!("function {} is not supported here", call.routine)))
    }

    async fn call_routine_set(
        &mut self,
        call: &RoutineCall,
        _arguments: Vec<Datum>,
        _is_implicit: bool,
    ) -> Result<Rows> {
        Err(Error::unsupported(format!("function {} is not supported here", call.routine)))
    }

    fn reserve_identities(&mut self, _: u32, _: u32) {}

    async fn next_identity(&mut self, sequence: u32) -> Result<i64> {
        functions::advance(self.scope, sequence)
    }

    fn can_read_ahead(&self) -> bool {
        false
    }

    fn reserves_next_values(&self) -> bool {
        false
    }

    fn reserve_next_values(&mut self, _: u32) {}

    async fn call_session_function(
        &mut self,
        function: &Function,
        arguments: &[Datum],
        _is_implicit: bool,
    ) -> Result<Datum> {
        functions::call(self.scope, function, arguments)
    }

    async fn call_session_set(&mut self, function: &Function, arguments: &[Datum], _is_implicit: bool) -> Result<Rows> {
        let elements = match functions::call(self.scope, function, arguments)? {
            Datum::Array(array) => array.elements().to_vec(),
            _ => Vec::new(),
        };
        let rows: Rows = Box::new(elements.into_iter().map(|element| Ok(vec![element])));
        Ok(rows)
    }
}

fn admits(restriction: &Restriction, value: &Datum) -> bool {
    let order = |bound| compare(value, bound, Order::default());
    match restriction {
        Restriction::IsNull => value.is_null(),
        Restriction::Near(_) | Restriction::Passes(_) => true,
        _ if value.is_null() => false,
        Restriction::IsNotNull | Restriction::Terms(..) => true,
        Restriction::StartsWith(prefix) => value.get::<&str>().is_ok_and(|text| text.starts_with(prefix.as_str())),
        Restriction::OneOf(values) => values.iter().any(|bound| order(bound).is_eq()),
        Restriction::Above(bound, inclusive) => order(bound).is_gt() || (*inclusive && order(bound).is_eq()),
        Restriction::Below(bound, inclusive) => order(bound).is_lt() || (*inclusive && order(bound).is_eq()),
    }
}

fn compare(a: &Datum, b: &Datum, order: Order) -> Ordering {
    let (ordering, is_reversed) = match (a.is_null(), b.is_null()) {
        (false, false) => (a.compare(b).expect("the values of a column are comparable"), order.descending),
        (a, b) => (a.cmp(&b), order.nulls_first),
    };
    if is_reversed { ordering.reverse() } else { ordering }
}

struct ScannedRows {
    rows: Vec<StoredRow>,
    is_ordered: bool,
}

#[dyn_async]
impl TableRows for ScannedRows {
    fn sorted_prefix(&self) -> usize {
        if self.is_ordered { usize::MAX } else { 0 }
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        Ok(std::mem::take(&mut self.rows))
    }
}

impl Scope<'_> {
    /// Runs a plan once for each list of parameters, and returns all result rows.
    pub fn run(&mut self, plan: &Plan, parameter_lists: &[Vec<Datum>]) -> Result<Vec<Vec<Datum>>> {
        let first_parameters = parameter_lists.first().map(Vec::as_slice).unwrap_or_default();
        let physical = self.configuration.optimize.then(|| planning::plan(self, plan, first_parameters)).transpose()?;
        let plan = physical.as_ref().unwrap_or(plan);
        let mut backend = StatementBackend::new(self);
        let mut rows = Vec::new();
        for parameters in parameter_lists {
            let mut execution = Execution::new(plan, parameters, &mut backend, &*self)?;
            while let Some(row) = block_on(execution.next_row())? {
                self.check_interrupt()?;
                rows.push(row);
            }
        }
        let changes = backend.into_changes();
        for (oid, heap) in changes {
            let table = Arc::clone(self.catalog.get(oid)?.table()?.0);
            self.catalog.redefine(oid, Definition::Table(table, Arc::new(heap)));
        }
        Ok(rows)
    }

    /// Evaluates an expression of the client's request, and converts it as for an assignment to `ty`.
    pub fn evaluate(&mut self, expr: &Expr, ty: &Type) -> Result<Datum> {
        let plan = self.context().value(expr, ty)?;
        let value = self.run(&plan, &[Vec::new()])?.into_iter().flatten().next();
        value.ok_or_else(|| Error::internal("an expression produced no value"))
    }
}
