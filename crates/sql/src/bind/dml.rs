//! Statements as a whole, and UPDATE, DELETE and MERGE.

use super::binder::Binder;
use super::clause::{self, Clause};
use super::insert::{self, ColumnList};
use super::query::{self, Output};
use super::scope::{self, Item, Visibility};
use super::target_table::TargetTable;
use super::{assign, from, with};
use crate::algebra::{Action, ExistingRow, Expr, JoinKind, Modify, Relation, Test};
use crate::syntax::tree::{self, Dml, FromItem, MergeAction, Position, RowFilter};
use atoll_model::{Error, ErrorKind, Result, TriggerEvent};

/// Binds a statement in a scope of its own.
pub(super) fn statement(b: &mut Binder<'_>, statement: &Dml) -> Result<Output> {
    match statement {
        Dml::Query(query) => query::bind(b, query, None),
        Dml::Insert(syntax) => change(b, syntax.with.as_ref(), |b| insert::bind(b, syntax)),
        Dml::Update(syntax) => change(b, syntax.with.as_ref(), |b| update(b, syntax)),
        Dml::Delete(syntax) => change(b, syntax.with.as_ref(), |b| delete(b, syntax)),
        Dml::Merge(_) if b.scopes.level() > 0 => Err(Error::unsupported("MERGE not supported in WITH query")),
        Dml::Merge(syntax) => change(b, syntax.with.as_ref(), |b| merge(b, syntax)),
    }
}

fn change(
    b: &mut Binder<'_>,
    with: Option<&tree::With>,
    bind: impl FnOnce(&mut Binder<'_>) -> Result<Output>,
) -> Result<Output> {
    b.in_query(|b| {
        let common_tables = with::bind(b, with)?;
        Ok(Output { common_tables, ..bind(b)? })
    })
}

/// Returns the rows of the table, joined with the other items, that satisfy the filter.
fn affected_rows(
    b: &mut Binder<'_>,
    table: &mut TargetTable,
    others: &[FromItem],
    filter: Option<&RowFilter>,
) -> Result<Relation> {
    let (scan, item) = table.scan(b)?;
    b.scopes.current().items.push(Item { visibility: Visibility::ForbiddenLateral, ..item });
    let (relation, _) = from::list(b, Some(scan), others)?;
    let condition = match filter {
        Some(RowFilter::CurrentOf(_)) => return Err(Error::unsupported("WHERE CURRENT OF is not supported")),
        Some(RowFilter::Condition(condition)) => Some(condition),
        None => None,
    };
    Ok(relation.filter(clause::condition(b, Clause::Where, condition)?))
}

fn old_row(table: &TargetTable) -> Result<&ExistingRow> {
    table.old_row.as_ref().ok_or_else(|| Error::internal("the target table has not been scanned"))
}

fn update(b: &mut Binder<'_>, update: &tree::Update) -> Result<Output> {
    let mut table = TargetTable::open(b, &update.target, Some(TriggerEvent::Update))?;
    let input = affected_rows(b, &mut table, &update.from, update.filter.as_ref())?;
    let assignments = assign::assignments(b, &table, &update.assignments, &old_row(&table)?.columns)?;
    let modify = table.modify(b, vec![(None, Action::Update(assignments))])?;
    table.returning(b, input, modify, &update.returning)
}

fn delete(b: &mut Binder<'_>, delete: &tree::Delete) -> Result<Output> {
    let mut table = TargetTable::open(b, &delete.target, Some(TriggerEvent::Delete))?;
    b.accesses[table.access].delete = true;
    let input = affected_rows(b, &mut table, &delete.using, delete.filter.as_ref())?;
    let modify = table.modify(b, vec![(None, Action::Delete)])?;
    table.returning(b, input, modify, &delete.returning)
}

fn merge(b: &mut Binder<'_>, merge: &tree::Merge) -> Result<Output> {
    check_merge(merge)?;
    let mut table = TargetTable::open(b, &merge.target, None)?;
    let (source, _) = from::list(b, None, std::slice::from_ref(&merge.source))?;
    let (scan, item) = table.scan(b)?;
    let source_items = b.scopes.current().items.clone();
    let all_items = [source_items.clone(), vec![item]].concat();
    scope::check_distinct_names(&source_items, &all_items[source_items.len()..])?;
    b.scopes.current().items = all_items.clone();
    let condition = clause::condition(b, Clause::JoinCondition, Some(&merge.condition))?;
    let kind = if merge.clauses.iter().all(|clause| clause.matched) { JoinKind::Inner } else { JoinKind::Left };
    let input = from::combine(source, kind, scan, Expr::conjunction(condition.into_iter().collect()));

    let mut actions = Vec::new();
    for clause in &merge.clauses {
        // A source row without a match has no target row to refer to.
        b.scopes.current().items = if clause.matched { all_items.clone() } else { source_items.clone() };
        let unmatched = b.columns.reference(old_row(&table)?.row_id, Position::default()).test(Test::Null);
        let mut conditions = vec![if clause.matched { unmatched.negated() } else { unmatched }];
        conditions.extend(clause::condition(b, Clause::MergeCondition, clause.condition.as_ref())?);
        actions.push((Some(Expr::conjunction(conditions)), merge_action(b, &table, &clause.action)?));
    }
    let modify = Modify { rejects_second_change: true, ..table.modify(b, actions)? };
    table.returning(b, input, modify, &[])
}

fn check_merge(merge: &tree::Merge) -> Result<()> {
    if merge.with.as_ref().is_some_and(|with| with.recursive) {
        return Err(Error::new(ErrorKind::Syntax, "WITH RECURSIVE is not supported for MERGE statement"));
    }
    let mut is_exhausted = [false; 2];
    for clause in &merge.clauses {
        if std::mem::replace(&mut is_exhausted[usize::from(clause.matched)], clause.condition.is_none()) {
            return Err(Error::new(
                ErrorKind::Syntax,
                "unreachable WHEN clause specified after unconditional WHEN clause",
            ));
        }
    }
    Ok(())
}

fn merge_action(b: &mut Binder<'_>, table: &TargetTable, action: &MergeAction) -> Result<Action> {
    Ok(match action {
        MergeAction::Nothing => {
            b.accesses[table.access].select.get_or_insert_default();
            Action::Nothing
        }
        MergeAction::Delete => {
            b.accesses[table.access].delete = true;
            Action::Delete
        }
        MergeAction::Update(list) => Action::Update(assign::assignments(b, table, list, &old_row(table)?.columns)?),
        MergeAction::Insert { columns, overriding, values } => {
            let list = ColumnList::new(table, columns, *overriding)?;
            let bound = clause::within(b, Clause::Values, |b| assign::values(b, values))?;
            Action::Insert(list.complete_row(b, bound, values.is_empty())?, None)
        }
    })
}
