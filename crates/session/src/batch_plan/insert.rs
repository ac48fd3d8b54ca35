//! Analyzes one statement of a consumer, and rewrites it for a batch of events.
//!
//! Invariant: the rewritten statement computes each event's rows from that event alone, in event order. Functions that
//! return an `Option` return `None` if that is not possible.

use atoll_model::{ColumnId, EVENT_ID, RelationId, SYSTEM_SCHEMA, SqlType, Table};
use atoll_query::broker::visible_columns;
use atoll_query::schema::{CatalogSchema, Definitions, Source};
use atoll_sql::algebra::{self, Action, ColumnDefault, ConflictUpdate, Expr, ExprKind, JoinKind, Relation};
use atoll_sql::bind::Context;
use atoll_sql::catalog::Volatility;
use atoll_sql::syntax::tree::{
    self, Assignment, ConflictAction, Dml, FromItem, GroupItem, JoinCondition, Name, QueryBody, SortDirection, SortKey,
    Statement,
};
use atoll_sql::syntax::{self, build};
use atoll_sql::types::Settings;
use std::collections::HashMap;
use std::sync::Arc;

/// The aggregate functions that a batched statement may call.
const AGGREGATES: &[&str] = &["avg", "bool_and", "bool_or", "count", "max", "min", "sum"];

/// Volatile functions whose results do not depend on the order of the calls.
const RANDOM_FUNCTIONS: &[&str] = &["gen_random_uuid", "random"];

/// The volatile functions that a column default may call. Defaults are evaluated in event order.
const DEFAULT_FUNCTIONS: &[&str] = &["clock_timestamp", "gen_random_uuid", "random", "uuidv7"];

/// One statement that can run for a batch.
pub(super) struct BatchInsert {
    pub(super) statement: Dml,
    pub(super) target: Arc<Table>,
    /// The tables that the statement reads in addition to the topic.
    pub(super) joined_tables: Vec<RelationId>,
    /// Target columns that receive an event column unchanged, with that column's position in the event.
    pub(super) copied_columns: HashMap<ColumnId, usize>,
    /// True if the statement requires strictly ascending event IDs.
    pub(super) is_sorted: bool,
}

impl BatchInsert {
    pub(super) fn of(definitions: &Definitions, topic: &Table, text: &str) -> Option<BatchInsert> {
        let Statement::Dml(statement) = syntax::parse(text).ok()?.pop()?.statement else { return None };
        let schema = CatalogSchema::stored(definitions, atoll_model::DatabaseId::DEFAULT);
        let settings = Settings::default();
        let analyzer = Analyzer { definitions, context: Context { schema: &schema, settings: &settings, text }, topic };
        let plan = analyzer.context.statement(&statement, &[]).ok()?;
        let Dml::Insert(mut insert) = statement else { return None };
        let operators = plan.root.operators();
        let modify = operators.iter().find_map(|operator| match operator {
            Relation::Modify(_, modify) => Some(modify),
            _ => None,
        })?;
        let [(None, Action::Insert(values, on_conflict))] = modify.actions.as_slice() else { return None };
        let target = analyzer.user_table(&modify.table)?;
        let (alias, joined_tables) = analyzer.sources(insert.source.as_ref()?)?;
        let has_joins = !joined_tables.is_empty();
        let update = on_conflict.as_ref().and_then(|clause| clause.update.as_ref());
        // A batch lets DO UPDATE change a row repeatedly, which is correct only if each event yields at most one row.
        let is_batchable = insert.with.is_none()
            && target.leaderless().is_none()
            // Triggers, policies and views may read the rows that earlier events have written.
            && definitions.catalog().triggers().of(target.id).is_empty()
            && definitions.catalog().row_security().keys().all(|id| *id != target.id && !joined_tables.contains(id))
            && plan.accesses.iter().all(|access| access.view.is_none())
            && operators.iter().copied().all(allows_operator)
            && modify.table.columns.iter().all(|column| analyzer.allows_default(column))
            && update.is_none_or(|update| !has_joins && allows_update(update))
            && insert.on_conflict.as_ref().is_none_or(|clause| allows_assignments(&clause.action, &target));
        if !is_batchable {
            return None;
        }
        let is_grouped = operators.iter().any(|operator| matches!(operator, Relation::Aggregate(..)));
        separate_events(insert.source.as_mut()?, &alias, is_grouped, has_joins)?;
        Some(BatchInsert {
            statement: Dml::Insert(insert),
            copied_columns: copied_columns(&operators, values, topic, &target),
            target,
            joined_tables,
            is_sorted: is_grouped || has_joins,
        })
    }
}

/// Resolves the tables and defaults of a statement.
struct Analyzer<'a> {
    definitions: &'a Definitions,
    context: Context<'a>,
    topic: &'a Table,
}

impl Analyzer<'_> {
    /// Returns a user table. Views and system tables are excluded, because they can expose the consumer's own writes.
    fn user_table(&self, table: &algebra::Table) -> Option<Arc<Table>> {
        match self.definitions.find_source(table)? {
            Source::Table(table) | Source::Broker(table) if !table.name.starts_with(SYSTEM_SCHEMA) => Some(table),
            _ => None,
        }
    }

    /// Resolves a table in FROM, and returns it with the name by which the statement refers to it.
    fn relation(&self, item: &FromItem) -> Option<(RelationId, Name)> {
        let FromItem::Table { table, alias, sample: None } = item else { return None };
        let name = match alias {
            Some(alias) => alias.columns.is_empty().then_some(&alias.name)?,
            None => &table.name.name,
        };
        let table = self.context.table(&table.name).ok()?;
        Some((self.user_table(&table)?.id, name.clone()))
    }

    /// Returns the topic's name in a query and the joined tables, if every row belongs to exactly one event.
    fn sources(&self, query: &tree::Query) -> Option<(Name, Vec<RelationId>)> {
        let (None, QueryBody::Select(select)) = (&query.with, &query.body) else { return None };
        let [from] = select.from.as_slice() else { return None };
        let mut item = from;
        let mut joined_tables = vec![];
        while let FromItem::Join(join) = item
            && matches!(join.kind, JoinKind::Inner | JoinKind::Left)
            && join.condition != JoinCondition::Cross
            && join.alias.is_none()
        {
            joined_tables.push(self.relation(&join.right)?.0);
            item = &join.left;
        }
        let (first, alias) = self.relation(item)?;
        (first == self.topic.id && !joined_tables.contains(&first)).then_some((alias, joined_tables))
    }

    /// True if the column's default is safe to batch. A serial or identity column has its own sequence, but `nextval`
    /// in a default can share one with other columns.
    fn allows_default(&self, column: &algebra::Column) -> bool {
        let Some(ColumnDefault::Expression(default)) = &column.default else { return true };
        self.context.value(default, &column.ty).is_ok_and(|plan| {
            plan.root.operators().into_iter().all(|operator| has_row_wise_exprs(operator, DEFAULT_FUNCTIONS))
        })
    }
}

/// Rewrites a query so that it never combines two events, and returns their rows in order. `alias` names the topic.
fn separate_events(query: &mut tree::Query, alias: &str, is_grouped: bool, has_joins: bool) -> Option<()> {
    let QueryBody::Select(select) = &mut query.body else { return None };
    // Without a join, an event yields at most one row, so the per-event DISTINCT and ORDER BY have no effect.
    let distinct = select.distinct.take();
    let order_by = std::mem::take(&mut query.order_by);
    if has_joins && (distinct.is_some() || !order_by.is_empty()) {
        return None;
    }
    let event_id = build::qualified_column(alias, EVENT_ID);
    if is_grouped {
        // Grouping sets, and aggregates without GROUP BY, yield a row even for an event that is filtered out.
        let may_drop_events = has_joins || select.filter.is_some();
        let has_grouping_sets = select.group_by.iter().any(|item| !matches!(item, GroupItem::Expr(_)));
        if has_grouping_sets || (select.group_by.is_empty() && may_drop_events) {
            return None;
        }
        select.group_by.push(GroupItem::Expr(event_id.clone()));
    }
    if is_grouped || has_joins {
        query.order_by.push(SortKey { expr: event_id, direction: SortDirection::Ascending, nulls_first: None });
    }
    Some(())
}

/// True if the operator can process a batch after [`separate_events`]. The actions of a change have further checks.
fn allows_operator(operator: &Relation) -> bool {
    use Relation::{Aggregate, Distinct, Filter, Join, Map, Modify, Project, Scan, Sort};
    let is_allowed = match operator {
        Modify(..) => {
            // These expressions include the constraints of the table and of its domains.
            let mut reads_tables = false;
            operator.for_each_expr(&mut |expr| reads_tables |= expr.any(&mut may_read_tables));
            return !reads_tables;
        }
        Aggregate(_, aggregate) => {
            aggregate.calls.iter().all(|(_, call)| AGGREGATES.contains(&call.call.function.name))
        }
        other => matches!(other, Scan(_) | Filter(..) | Map(..) | Project(..) | Join(_) | Distinct(..) | Sort(..)),
    };
    is_allowed && has_row_wise_exprs(operator, RANDOM_FUNCTIONS)
}

fn has_row_wise_exprs(operator: &Relation, volatile_functions: &[&str]) -> bool {
    let mut all = true;
    operator.for_each_expr(&mut |expr| all &= is_row_wise(expr, volatile_functions));
    all
}

/// True if the expression reads no table, and calls no volatile functions except the given ones.
fn is_row_wise(expr: &Expr, volatile_functions: &[&str]) -> bool {
    !expr.any(&mut |part| match &part.kind {
        ExprKind::Call(call) => {
            let is_volatile = call.function.volatility == Volatility::Volatile;
            may_read_tables(part) || (is_volatile && !volatile_functions.contains(&call.function.name))
        }
        kind => matches!(kind, ExprKind::Subquery(_)),
    })
}

/// True for the call of a routine that may read what earlier events have written. In a batch, it would miss those rows.
fn may_read_tables(expr: &Expr) -> bool {
    let ExprKind::Call(call) = &expr.kind else { return false };
    call.routine.is_some() && call.function.volatility != Volatility::Immutable
}

fn allows_update(update: &ConflictUpdate) -> bool {
    let values = update.assignments.values.iter().map(|(_, value)| value);
    values.chain(&update.filter).all(|expr| is_row_wise(expr, RANDOM_FUNCTIONS))
}

/// True if the assignments of ON CONFLICT are safe to batch. Changing a key can affect other tables, and DEFAULT would
/// take a sequence value out of order.
fn allows_assignments(action: &ConflictAction, target: &Table) -> bool {
    let ConflictAction::Update { assignments, .. } = action else { return true };
    let is_key = |column: &ColumnId| {
        target.key.contains(column)
            || target
                .indexes
                .iter()
                .any(|index| index.unique && (index.columns.contains(column) || !index.hidden.is_empty()))
            || target.foreign_keys.iter().any(|key| key.columns.contains(column))
    };
    assignments.iter().all(|assignment| match assignment {
        Assignment::Single(column, value) if value.kind != tree::ExprKind::Default => {
            target.position_of(&column.name.name).is_some_and(|position| !is_key(&target.columns[position].id))
        }
        _ => false,
    })
}

/// Finds the inserted `values` that are columns of the event and can be compared as keys.
fn copied_columns(operators: &[&Relation], values: &[Expr], topic: &Table, target: &Table) -> HashMap<ColumnId, usize> {
    let mut positions: HashMap<algebra::ColumnId, usize> = HashMap::new();
    // The reverse order visits an operator after its inputs.
    for operator in operators.iter().rev() {
        let computed = match operator {
            Relation::Scan(scan) if scan.table.oid == topic.id.0 => {
                positions.extend(scan.columns.iter().copied().zip(0..));
                continue;
            }
            Relation::Map(_, columns) => columns,
            Relation::Aggregate(_, aggregate) => &aggregate.keys,
            _ => continue,
        };
        for (column, expr) in computed {
            if let Some(&position) = expr.as_column().and_then(|source| positions.get(&source)) {
                positions.insert(*column, position);
            }
        }
    }
    let copies = visible_columns(target).zip(values).filter_map(|(column, value)| {
        let position = *positions.get(&value.as_column()?)?;
        let source = visible_columns(topic).nth(position)?;
        let has_same_type =
            (&source.ty, source.declared) == (&column.ty, column.declared) && column.has_stored_equality();
        (has_same_type && column.generated.is_none() && has_key_text(&column.ty)).then_some((column.id, position))
    });
    copies.collect()
}

/// True if two values of the type are equal if and only if their text is equal.
fn has_key_text(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Uuid | SqlType::Text | SqlType::Varchar(_))
}
