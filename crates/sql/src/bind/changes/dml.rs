//! Statements as a whole, and UPDATE, DELETE and MERGE.

use super::assign;
use super::insert::{self, ColumnList};
use super::target_table::TargetTable;
use crate::algebra::{Action, ExistingRow, Expr, JoinKind, Modify, Relation, Test};
use crate::bind::binder::Binder;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::row_address;
use crate::bind::queries::query::{self, Output};
use crate::bind::queries::{from, with};
use crate::bind::scope::{self, Item, Visibility};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Dml, FromItem, MergeAction, MergeMatch, Position, RowFilter};
use atoll_model::{Error, ErrorKind, Result, TriggerEvent};

/// Binds a statement in a scope of its own.
pub(crate) fn statement(b: &mut Binder<'_>, statement: &Dml) -> Result<Output> {
    match statement {
        Dml::Query(query) => query::bind(b, query, None),
        Dml::Insert(syntax) => change(b, syntax.with.as_ref(), |b| insert::bind(b, syntax, None, &[])),
        Dml::Update(syntax) => change(b, syntax.with.as_ref(), |b| update(b, syntax)),
        Dml::Delete(syntax) => change(b, syntax.with.as_ref(), |b| delete(b, syntax)),
        Dml::Merge(syntax) => change(b, syntax.with.as_ref(), |b| merge(b, syntax)),
    }
}

/// Binds the INSERT that COPY FROM stands for.
pub(crate) fn copy_from(
    b: &mut Binder<'_>,
    syntax: &tree::Insert,
    filter: Option<&tree::Expr>,
    defaulted: &[usize],
) -> Result<Output> {
    change(b, None, |b| insert::bind(b, syntax, filter, defaulted))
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
        Some(RowFilter::CurrentOf(cursor)) => {
            Some(row_address::current_of(b, table.named().0, old_row(table)?.row_id, cursor)?)
        }
        Some(RowFilter::Condition(condition)) => clause::condition(b, Clause::Where, Some(condition))?,
        None => None,
    };
    Ok(relation.filter(condition))
}

fn old_row(table: &TargetTable) -> Result<&ExistingRow> {
    table.old_row.as_ref().ok_or_else(|| Error::internal("the target table has not been scanned"))
}

fn update(b: &mut Binder<'_>, update: &tree::Update) -> Result<Output> {
    let mut table = TargetTable::open(b, &update.target, Some(TriggerEvent::Update))?;
    let input = affected_rows(b, &mut table, &update.from, update.filter.as_ref())?;
    let assignments = assign::assignments(b, &table, &update.assignments, &old_row(&table)?.columns)?;
    let modify = table.modify(b, vec![(None, Action::Update(assignments))])?;
    table.returning(b, input, modify, &update.row_aliases, &update.returning)
}

fn delete(b: &mut Binder<'_>, delete: &tree::Delete) -> Result<Output> {
    let mut table = TargetTable::open(b, &delete.target, Some(TriggerEvent::Delete))?;
    b.accesses[table.access].delete = true;
    let input = affected_rows(b, &mut table, &delete.using, delete.filter.as_ref())?;
    let modify = table.modify(b, vec![(None, Action::Delete)])?;
    table.returning(b, input, modify, &delete.row_aliases, &delete.returning)
}

fn merge(b: &mut Binder<'_>, merge: &tree::Merge) -> Result<Output> {
    check_merge(merge)?;
    let has = |when: MergeMatch| merge.clauses.iter().any(|clause| clause.when == when);
    let mut table = TargetTable::open(b, &merge.target, None)?;
    let (source, _) = from::list(b, None, std::slice::from_ref(&merge.source))?;
    // This column is NULL for a target row without a match.
    let in_source = has(MergeMatch::OnlyTarget).then(|| b.new_column(TypeId::BOOL));
    let source = source.map(in_source.map(|column| (column, Expr::constant(true, TypeId::BOOL))).into_iter().collect());
    let (scan, target) = table.scan(b)?;
    let mut items = vec![target];
    items.extend(b.scopes.current().items.drain(..).map(|item| Item { presence: item.presence.or(in_source), ..item }));
    scope::check_distinct_names(&items[1..], &items[..1])?;
    b.scopes.current().items = items.clone();
    let condition = clause::condition(b, Clause::JoinCondition, Some(&merge.condition))?;
    let condition = Expr::conjunction(condition.into_iter().collect());
    let input = match (has(MergeMatch::OnlySource), has(MergeMatch::OnlyTarget)) {
        (false, false) => from::combine(source, JoinKind::Inner, scan, condition),
        (true, false) => from::combine(source, JoinKind::Left, scan, condition),
        (false, true) => from::combine(scan, JoinKind::Left, source, condition),
        (true, true) => from::combine(source, JoinKind::Full, scan, condition),
    };

    let in_target = Some(old_row(&table)?.row_id);
    let mut actions = Vec::new();
    for clause in &merge.clauses {
        let visible = match clause.when {
            MergeMatch::Matched => &items[..],
            MergeMatch::OnlySource => &items[1..],
            MergeMatch::OnlyTarget => &items[..1],
        };
        b.scopes.current().items = visible.to_vec();
        let mut conditions = Vec::new();
        for (column, absent_when) in [(in_target, MergeMatch::OnlySource), (in_source, MergeMatch::OnlyTarget)] {
            let Some(column) = column else { continue };
            let is_absent = b.columns.reference(column, Position::default()).test(Test::Null);
            conditions.push(if clause.when == absent_when { is_absent } else { is_absent.negated() });
        }
        conditions.extend(clause::condition(b, Clause::MergeCondition, clause.condition.as_ref())?);
        actions.push((Some(Expr::conjunction(conditions)), merge_action(b, &table, &clause.action)?));
    }
    let applied = (!merge.returning.is_empty()).then(|| b.new_column(TypeId::TEXT));
    let modify = Modify { rejects_second_change: true, applied, ..table.modify(b, actions)? };
    let scope = b.scopes.current();
    (scope.items, scope.merge_action) = (items, applied);
    table.returning(b, input, modify, &merge.row_aliases, &merge.returning)
}

fn check_merge(merge: &tree::Merge) -> Result<()> {
    if merge.with.as_ref().is_some_and(|with| with.recursive) {
        return Err(Error::new(ErrorKind::Syntax, "WITH RECURSIVE is not supported for MERGE statement"));
    }
    let mut is_exhausted = [false; 3];
    for clause in &merge.clauses {
        if std::mem::replace(&mut is_exhausted[clause.when as usize], clause.condition.is_none()) {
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
            b.accesses[table.named().1].select.get_or_insert_default();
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
