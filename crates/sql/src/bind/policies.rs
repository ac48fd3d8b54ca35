//! Applies row-level security policies to scans and changes.
//!
//! Invariant: the policies of a scan are the filter directly above it, and its access is a
//! [barrier](crate::algebra::TableAccess::is_barrier).

use super::binder::Binder;
use super::clause::{self, Clause};
use super::queries::from;
use super::queries::query::{Output, Target};
use crate::algebra::{Action, CheckedRow, ColumnId, Expr, ExprKind, Modify, Relation, RowCheck, Table};
use crate::catalog::TypeId;
use crate::syntax::parse_expression;
use crate::syntax::tree::Position;
use atoll_model::{Error, ErrorKind, Policy, PolicyCommand, Result};
use std::mem;
use std::sync::Arc;

/// The policies that apply to one access of a table.
pub(crate) struct Policies {
    table: Arc<Table>,
    /// The view as whose owner the table is accessed.
    view: Option<Arc<Table>>,
    policies: Vec<Arc<Policy>>,
    /// True if the statement reads the table's rows, so that the policies for SELECT apply too.
    reads: bool,
}

/// Restricts the scan of a query to the rows that its policies allow.
pub(super) fn restrict_query(b: &mut Binder<'_>, access: usize, scan: &mut Relation) -> Result<()> {
    let locks = b.accesses[access].update.is_some().then_some(PolicyCommand::Update);
    Policies::of(b, access)?.map_or(Ok(()), |policies| policies.restrict_scan(b, scan, locks))
}

/// Binds a query that tells for each row of a table whether it passes the policies of some commands.
pub(super) fn test(b: &mut Binder<'_>, table: &Arc<Table>, uses: &[(PolicyCommand, bool)]) -> Result<Output> {
    let access = b.new_access(table);
    let (scan, _) = from::scan(b, table, access);
    let mut conditions = Vec::new();
    if let Some(policies) = Policies::of(b, access)? {
        for (command, is_new) in uses {
            let own = policies.conditions(b, *command, *is_new, &scan.columns)?;
            conditions.extend(own.into_iter().map(|(_, condition)| condition));
        }
    }
    let target = Target { name: "is_allowed".into(), expr: Expr::conjunction(conditions) };
    Ok(Output::new(Relation::Scan(Box::new(scan)), vec![target]))
}

/// Replaces the scan of such a query with one row, whose values are the parameters.
pub(super) fn supply_row(relation: &mut Relation) {
    let Relation::Scan(scan) = relation else { return relation.for_each_input_mut(&mut supply_row) };
    let value = |at: &usize| {
        let ty = scan.table.columns[*at].ty.clone();
        (scan.columns[*at], Expr::new(ExprKind::Parameter(*at), ty, Position::default()))
    };
    let row = scan.read.iter().map(value).collect();
    *relation = Relation::Unit.map(row);
}

impl Policies {
    /// Returns `None` if row-level security does not apply. All reads of the access must have been recorded.
    pub fn of(b: &mut Binder<'_>, access: usize) -> Result<Option<Policies>> {
        let (access, Some(rules)) = (&mut b.accesses[access], b.schema.rules()) else { return Ok(None) };
        let Some(policies) = rules.policies(&access.table, access.view.as_deref())? else { return Ok(None) };
        access.is_barrier = true;
        let table = access.table.clone();
        let view = access.view.clone();
        let reads = access.select.is_some();
        Ok(Some(Policies { table, view, policies, reads }))
    }

    /// Restricts the rows that a change finds in `input`, and adds the checks of the rows that it writes.
    pub fn restrict_change(mut self, b: &mut Binder<'_>, input: &mut Relation, modify: &mut Modify) -> Result<()> {
        let is_merge = modify.rejects_second_change;
        self.reads |= is_merge;
        let mut checked: Vec<(CheckedRow, &[ColumnId])> = Vec::new();
        let mut command = None;
        let new_row = &modify.new_row[..];
        let old_row = modify.old_row.as_ref();
        // MERGE reports the rows that other statements skip.
        let merged_row = old_row.filter(|_| is_merge).map(|old| &old.columns[..]);
        for (_, action) in &modify.actions {
            match action {
                Action::Insert(_, on_conflict) => {
                    checked.push((CheckedRow::Inserted, new_row));
                    if let Some(update) = on_conflict.as_ref().and_then(|clause| clause.update.as_ref()) {
                        checked.extend([(CheckedRow::ToUpdate, &update.existing[..]), (CheckedRow::Updated, new_row)]);
                    }
                }
                Action::Update(_) => {
                    command = Some(PolicyCommand::Update);
                    checked.extend(merged_row.map(|row| (CheckedRow::ToUpdate, row)));
                    checked.push((CheckedRow::Updated, new_row));
                }
                Action::Delete => {
                    command = Some(PolicyCommand::Delete);
                    checked.extend(merged_row.map(|row| (CheckedRow::ToDelete, row)));
                }
                Action::Nothing => {}
            }
        }
        for (row, columns) in checked {
            if modify.row_checks.iter().all(|check| check.row != row) {
                // A row that MERGE inserts and returns is checked as for INSERT … RETURNING.
                let is_returned = row == CheckedRow::Inserted && modify.applied.is_some();
                modify.row_checks.extend(self.checks(b, row, columns, is_merge && !is_returned)?);
            }
        }
        let Some(old_row) = old_row else { return Ok(()) };
        let mut pending = vec![input];
        while let Some(relation) = pending.pop() {
            if matches!(relation, Relation::Scan(scan) if scan.row_id == old_row.row_id) {
                return self.restrict_scan(b, relation, command.filter(|_| !is_merge));
            }
            relation.for_each_input_mut(&mut |input| pending.push(input));
        }
        Err(Error::internal("the target table has not been scanned"))
    }

    fn restrict_scan(&self, b: &mut Binder<'_>, scan: &mut Relation, command: Option<PolicyCommand>) -> Result<()> {
        let columns = scan.columns();
        let mut conditions = Vec::new();
        // A policy for all commands is evaluated only once.
        let is_covered = command.is_some() && self.policies.iter().all(|policy| policy.command == PolicyCommand::All);
        for command in command.into_iter().chain((self.reads && !is_covered).then_some(PolicyCommand::Select)) {
            let mut own = self.conditions(b, command, false, &columns[..self.table.columns.len()])?;
            // As in PostgreSQL, restrictive policies come first.
            own.rotate_left(1);
            conditions.extend(own.into_iter().map(|(_, condition)| condition));
        }
        *scan = mem::take(scan).filter(Some(Expr::conjunction(conditions)));
        Ok(())
    }

    fn checks(
        &self,
        b: &mut Binder<'_>,
        row: CheckedRow,
        columns: &[ColumnId],
        is_merge: bool,
    ) -> Result<Vec<RowCheck>> {
        let (command, is_new) = match row {
            CheckedRow::Inserted => (PolicyCommand::Insert, true),
            CheckedRow::Updated | CheckedRow::Written => (PolicyCommand::Update, true),
            CheckedRow::ToUpdate => (PolicyCommand::Update, false),
            CheckedRow::ToDelete => (PolicyCommand::Delete, false),
        };
        let mut conditions = self.conditions(b, command, is_new, columns)?;
        if self.reads && (!is_merge || row == CheckedRow::Updated) {
            conditions.extend(self.conditions(b, PolicyCommand::Select, false, columns)?);
        }
        let subject = if is_merge && !is_new { "target" } else { "new" };
        let part = if is_new { "" } else { " (USING expression)" };
        let table = &self.table.name;
        let checks = conditions.into_iter().map(|(name, condition)| {
            let name = name.map(|name| format!(" \"{name}\"")).unwrap_or_default();
            let message = format!("{subject} row violates row-level security policy{name}{part} for table \"{table}\"");
            RowCheck { row, condition, error: Error::new(ErrorKind::InsufficientPrivilege, message) }
        });
        Ok(checks.collect())
    }

    /// Returns the disjunction of the permissive policies, followed by the restrictive ones with their names.
    fn conditions(
        &self,
        b: &mut Binder<'_>,
        command: PolicyCommand,
        is_new: bool,
        columns: &[ColumnId],
    ) -> Result<Vec<(Option<&str>, Expr)>> {
        let mut permissive = Vec::new();
        let mut conditions = Vec::new();
        for policy in self.policies.iter().filter(|policy| [command, PolicyCommand::All].contains(&policy.command)) {
            let Some(text) = policy.check.as_ref().filter(|_| is_new).or(policy.using.as_ref()) else { continue };
            let condition = self.bind(b, policy, text, columns)?;
            if policy.permissive {
                permissive.push(condition);
            } else {
                conditions.push((Some(policy.name.as_str()), condition));
            }
        }
        let any = match permissive.len() {
            0 => return Ok(vec![(None, Expr::constant(false, TypeId::BOOL))]),
            1 => permissive.remove(0),
            _ => Expr::new(ExprKind::Or(permissive), TypeId::BOOL, Position::default()),
        };
        conditions.insert(0, (None, any));
        Ok(conditions)
    }

    /// Binds a condition. Reading the row requires no privilege, but the condition's subqueries do.
    fn bind(&self, b: &mut Binder<'_>, policy: &Policy, text: &str, columns: &[ColumnId]) -> Result<Expr> {
        // The USING condition can be bound within the WITH CHECK condition of the same policy.
        if b.policies.iter().filter(|id| **id == policy.id).count() > 1 {
            let message = format!("infinite recursion detected in policy for relation \"{}\"", self.table.name);
            return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
        }
        let syntax = parse_expression(text).map_err(Error::without_position)?;
        let table = b.schema.rules().map_or(Ok(None), |rules| rules.table_of_fragment(&self.table))?;
        let saved: Vec<_> =
            columns.iter().map(|id| b.columns.info(*id)).map(|c| (c.origin.clone(), c.access)).collect();
        let enclosing = mem::replace(&mut b.view, self.view.clone());
        b.policies.push(policy.id);
        let condition = b.in_definition(|b| {
            let item = from::table_item(b, table.as_ref().unwrap_or(&self.table), None, columns);
            b.scopes.current().items.push(item);
            clause::condition(b, Clause::Policy, Some(&syntax))
        });
        b.policies.pop();
        b.view = enclosing;
        for (column, saved) in columns.iter().zip(saved) {
            let info = b.columns.info_mut(*column);
            (info.origin, info.access) = saved;
        }
        Ok(Expr::conjunction(condition?.into_iter().collect()))
    }
}
