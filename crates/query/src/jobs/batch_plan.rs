//! Decides whether a consumer's statements can run once for many events, and how.
//!
//! Invariant: if a batch succeeds, then running the statements once per event, in order, would have succeeded for every
//! event and left the same rows. If a batch fails, its events may still succeed individually, so the caller splits the
//! batch, down to single events.
//!
//! The invariant holds because of these restrictions:
//!
//! - Each statement is an `INSERT … SELECT` that computes an event's rows from that event alone, and from tables that
//!   the consumer does not write. Aggregates are grouped by event, so they never combine two events.
//! - Rows are written in event order, and `ON CONFLICT` handles them one at a time.
//! - No two statements write the same table, so only a foreign key can connect them. If an event inserts a parent key
//!   that an earlier event of the batch references, it starts a new batch.

use crate::broker::visible_columns;
use crate::pg::parse;
use crate::session::{names, sql};
use crate::syntax::{self, fold};
use atoll_model::{
    Catalog, Column, ColumnId, Consumer, EVENT_ID, RelationId, Row, SYSTEM_SCHEMA, SqlType, Table, Value,
};
use datafusion::logical_expr::{ScalarUDF, Volatility};
use datafusion::sql::sqlparser::ast::{
    Assignment, AssignmentTarget, Expr, GroupByExpr, Ident, Insert, Join, JoinOperator, ObjectName, OnConflict,
    OnConflictAction, OnInsert, OrderBy, OrderByExpr, OrderByKind, OrderByOptions, Query, Select, SelectItem, SetExpr,
    Statement as Ast, TableFactor, TableObject, Visit,
};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The planner's scalar functions, by name.
pub(crate) type ScalarFunctions = HashMap<String, Arc<ScalarUDF>>;

/// The aggregate functions that a batched statement may call.
const AGGREGATES: [&str; 7] = ["avg", "bool_and", "bool_or", "count", "max", "min", "sum"];

/// Volatile functions whose results do not depend on the order of the calls.
const RANDOM_FUNCTIONS: [&str; 2] = ["gen_random_uuid", "random"];

/// Volatile functions that a column default may also call, because defaults are evaluated in event order.
const CLOCK_FUNCTIONS: [&str; 2] = ["clock_timestamp", "uuidv7"];

/// A plan for running a consumer's statements once for many events.
#[derive(Debug, PartialEq)]
pub(crate) struct BatchPlan {
    /// The batched form of each of the consumer's statements.
    pub(crate) statements: Vec<Ast>,
    /// The position of `event_id` in an event, if a statement groups or sorts by it.
    event_id: Option<usize>,
    references: Vec<ForeignKeyColumns>,
}

/// A foreign key between tables that the consumer writes. The fields are the positions of the event columns that supply
/// the referencing value and the referenced value.
#[derive(Debug, PartialEq)]
struct ForeignKeyColumns {
    child: usize,
    parent: usize,
}

impl BatchPlan {
    /// Builds the batch plan. Returns `None` if the consumer must run once per event.
    pub(crate) fn of(catalog: &Catalog, functions: &ScalarFunctions, consumer: &Consumer) -> Option<BatchPlan> {
        let analyzer = Analyzer { catalog, functions, topic: catalog.tables.get(&consumer.topic)? };
        let inserts: Vec<BatchInsert<'_>> =
            consumer.definition.statements.iter().map(|text| analyzer.statement(text)).collect::<Option<_>>()?;
        let writers: HashMap<RelationId, &BatchInsert<'_>> =
            inserts.iter().map(|insert| (insert.target.id, insert)).collect();
        let reads_own_writes =
            inserts.iter().flat_map(|insert| &insert.joined_tables).any(|id| writers.contains_key(id));
        if writers.len() < inserts.len() || reads_own_writes {
            return None;
        }
        let mut references = vec![];
        for child in &inserts {
            for key in &child.target.foreign_keys {
                let Some(parent) = writers.get(&key.parent) else { continue };
                // Keys that differ in any column do not match, so it is enough to compare one column.
                references.push(key.columns.iter().zip(&key.parent_columns).find_map(|(from, to)| {
                    Some(ForeignKeyColumns {
                        child: *child.copied_columns.get(from)?,
                        parent: *parent.copied_columns.get(to)?,
                    })
                })?);
            }
        }
        let event_id = if inserts.iter().any(|insert| insert.is_sorted) {
            Some(visible_columns(analyzer.topic).position(|column| column.name == EVENT_ID)?)
        } else {
            None
        };
        Some(BatchPlan { statements: inserts.into_iter().map(|insert| insert.ast).collect(), event_id, references })
    }

    /// True if [`BatchPlan::split`] can return more than one batch.
    pub(crate) fn may_split(&self) -> bool {
        self.event_id.is_some() || !self.references.is_empty()
    }

    /// Splits events into consecutive batches for which the invariant holds.
    pub(crate) fn split<'e>(&self, mut events: &'e [Row]) -> Vec<&'e [Row]> {
        let mut batches = vec![];
        while !events.is_empty() {
            let (batch, rest) = events.split_at(self.first_batch_len(events));
            batches.push(batch);
            events = rest;
        }
        batches
    }

    /// Returns the length of the first batch, which is at least 1 unless `events` is empty.
    fn first_batch_len(&self, events: &[Row]) -> usize {
        let mut referenced: Vec<HashSet<String>> = vec![HashSet::new(); self.references.len()];
        for (position, event) in events.iter().enumerate() {
            // End the batch where the event IDs stop ascending. Kafka records can have arbitrary event IDs, including
            // duplicates.
            if position > 0
                && self.event_id.is_some_and(|id| key_text(&event[id]) <= key_text(&events[position - 1][id]))
            {
                return position;
            }
            for (reference, keys) in self.references.iter().zip(&mut referenced) {
                if key_text(&event[reference.parent]).is_some_and(|key| keys.contains(&key)) {
                    return position;
                }
                keys.extend(key_text(&event[reference.child]));
            }
        }
        events.len()
    }
}

/// True if two values of the type are equal if and only if their [`key_text`] is equal.
fn has_key_text(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Uuid | SqlType::Text | SqlType::Varchar(_))
}

fn key_text(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) => Some(text.clone()),
        other => other.as_i64().map(|number| number.to_string()),
    }
}

/// One statement that can run for a batch.
struct BatchInsert<'c> {
    ast: Ast,
    target: &'c Table,
    /// The tables that the statement reads in addition to the topic.
    joined_tables: Vec<RelationId>,
    /// Target columns that receive an event column unchanged, with that column's position in the event.
    copied_columns: HashMap<ColumnId, usize>,
    /// True if the statement requires strictly ascending event IDs.
    is_sorted: bool,
}

/// Analyzes individual statements. Methods that return an `Option` return `None` if batching is not possible.
struct Analyzer<'c> {
    catalog: &'c Catalog,
    functions: &'c ScalarFunctions,
    topic: &'c Table,
}

impl<'c> Analyzer<'c> {
    fn statement(&self, text: &str) -> Option<BatchInsert<'c>> {
        let Ast::Insert(mut insert) = sql::parse_one(text).ok()? else { return None };
        let TableObject::TableName(name) = &insert.table else { return None };
        let target = self.table(name)?;
        let select = plain_select(&insert)?;
        let [from] = select.from.as_slice() else { return None };
        let (source, alias) = self.relation(&from.relation)?;
        let joined_tables: Vec<RelationId> =
            from.joins.iter().map(|join| self.joined_table(join)).collect::<Option<_>>()?;
        if source.id != self.topic.id
            || target.leaderless().is_some()
            || !target.columns.iter().all(|column| self.allows_default(column))
            || calls_function(&insert, |name| !AGGREGATES.contains(&name) && !self.is_row_wise(name))
            || !allows_conflict_clause(&insert, target, joined_tables.is_empty())
        {
            return None;
        }
        let is_aggregated = select.having.is_some() || calls_function(&insert, |name| AGGREGATES.contains(&name));
        let keeps_every_event = joined_tables.is_empty() && select.selection.is_none();
        let copied_columns = self.copied_columns(&insert, select, target, &alias);

        let query = insert.source.as_deref_mut()?;
        let SetExpr::Select(select) = query.body.as_mut() else { return None };
        // Without a join, an event yields at most one row, so the per-event DISTINCT and ORDER BY have no effect and
        // can be removed.
        let (distinct, order_by) = (select.distinct.take(), query.order_by.take());
        if !joined_tables.is_empty() && (distinct.is_some() || order_by.is_some()) {
            return None;
        }
        // Group by an expression rather than the bare column. The column is the topic's primary key, so the rewriter
        // would add the topic's other columns to GROUP BY.
        let event_id = parse::parse_expression(&format!("CAST({alias}.{EVENT_ID} AS TEXT) || ''")).ok()?;
        let GroupByExpr::Expressions(keys, modifiers) = &mut select.group_by else { return None };
        let is_grouped = is_aggregated || !keys.is_empty();
        // Grouping sets, and aggregates without GROUP BY, yield a row even for an event that is filtered out.
        let has_grouping_sets = !modifiers.is_empty() || keys.iter().any(is_grouping_set);
        if has_grouping_sets || (is_aggregated && keys.is_empty() && !keeps_every_event) {
            return None;
        }
        if is_grouped {
            keys.push(event_id.clone());
        }
        let is_sorted = is_grouped || !joined_tables.is_empty();
        if is_sorted {
            let key = OrderByExpr { expr: event_id, options: OrderByOptions::default(), with_fill: None };
            query.order_by = Some(OrderBy { kind: OrderByKind::Expressions(vec![key]), interpolate: None });
        }
        Some(BatchInsert { ast: Ast::Insert(insert), target, joined_tables, copied_columns, is_sorted })
    }

    /// Resolves a user table. Views and system tables are excluded, because they can expose the consumer's own writes.
    fn table(&self, name: &ObjectName) -> Option<&'c Table> {
        let name = names::relation(name).ok().filter(|name| !name.starts_with(SYSTEM_SCHEMA))?;
        self.catalog.table(&name).map(|table| &**table)
    }

    /// Resolves a table in FROM, and returns it with the name by which the statement refers to it.
    fn relation(&self, factor: &TableFactor) -> Option<(&'c Table, Ident)> {
        let TableFactor::Table { name, alias, args: None, .. } = factor else { return None };
        let reference_name = match alias {
            Some(alias) => alias.columns.is_empty().then_some(&alias.name)?,
            None => name.0.last()?.as_ident()?,
        };
        Some((self.table(name)?, reference_name.clone()))
    }

    /// Returns the joined table, if every row of the join belongs to exactly one event.
    fn joined_table(&self, join: &Join) -> Option<RelationId> {
        let (table, _) = self.relation(&join.relation)?;
        let is_inner_or_left = matches!(
            join.join_operator,
            JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::Left(_) | JoinOperator::LeftOuter(_)
        );
        (is_inner_or_left && table.id != self.topic.id).then_some(table.id)
    }

    /// True if the function returns one value per row and has no side effects.
    fn is_row_wise(&self, name: &str) -> bool {
        let is_volatile = |function: &Arc<ScalarUDF>| function.signature().volatility == Volatility::Volatile;
        // The planner registers generate_series as a scalar function, but in a SELECT list it returns rows.
        RANDOM_FUNCTIONS.contains(&name)
            || (name != "generate_series" && self.functions.get(name).is_some_and(|f| !is_volatile(f)))
    }

    /// True if the column's default is safe to batch. An identity column has its own sequence, but `nextval` in a
    /// default can share one with other columns.
    fn allows_default(&self, column: &Column) -> bool {
        let Some(default) = column.default.as_deref().filter(|_| column.generated.is_none()) else { return true };
        parse::parse_expression(default).is_ok_and(|expr| {
            !calls_function(&expr, |name| !CLOCK_FUNCTIONS.contains(&name) && !self.is_row_wise(name))
        })
    }

    fn copied_columns(
        &self,
        insert: &Insert,
        select: &Select,
        target: &Table,
        alias: &Ident,
    ) -> HashMap<ColumnId, usize> {
        let columns: Vec<Option<&Column>> = if insert.columns.is_empty() {
            visible_columns(target).map(Some).collect()
        } else {
            insert.columns.iter().map(|name| column_named(target, name)).collect()
        };
        let mut copied = HashMap::new();
        for (column, item) in columns.into_iter().zip(&select.projection) {
            // After a wildcard, items and columns no longer line up.
            let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item else { break };
            let name = match expr {
                Expr::Identifier(name) => fold(name),
                Expr::CompoundIdentifier(parts) if parts.len() == 2 && fold(&parts[0]) == fold(alias) => {
                    fold(&parts[1])
                }
                _ => continue,
            };
            if let Some(column) = column.filter(|column| column.generated.is_none() && has_key_text(&column.ty))
                && let Some(position) =
                    visible_columns(self.topic).position(|field| field.name == name && field.ty == column.ty)
            {
                copied.insert(column.id, position);
            }
        }
        copied
    }
}

/// Returns the statement's source, if it is a single SELECT without subqueries, window functions or a limit.
fn plain_select(insert: &Insert) -> Option<&Select> {
    let query: &Query = insert.source.as_deref()?;
    let SetExpr::Select(select) = query.body.as_ref() else { return None };
    let is_plain = query.with.is_none()
        && query.limit_clause.is_none()
        && query.fetch.is_none()
        && query.locks.is_empty()
        && query.pipe_operators.is_empty()
        && select.top.is_none()
        && select.sort_by.is_empty()
        && select.distribute_by.is_empty()
        && select.lateral_views.is_empty();
    let has_subquery = syntax::has_query(&query.body)
        || syntax::has_query(&query.order_by)
        || syntax::has_query(&insert.on)
        || syntax::has_query(&insert.returning);
    let has_window = syntax::any_expression(insert, |e| matches!(e, Expr::Function(call) if call.over.is_some()));
    (is_plain && !has_subquery && !has_window).then_some(&**select)
}

/// True if the ON CONFLICT clause is safe to batch. A batch lets DO UPDATE change a row repeatedly, which is correct
/// only if each change comes from a different event.
fn allows_conflict_clause(insert: &Insert, target: &Table, one_row_per_event: bool) -> bool {
    match &insert.on {
        None | Some(OnInsert::OnConflict(OnConflict { action: OnConflictAction::DoNothing, .. })) => true,
        Some(OnInsert::OnConflict(OnConflict { action: OnConflictAction::DoUpdate(update), .. })) => {
            one_row_per_event && update.assignments.iter().all(|assignment| allows_assignment(assignment, target))
        }
        Some(_) => false,
    }
}

/// True if a DO UPDATE assignment is safe to batch. Changing a key can affect other tables, and DEFAULT would take a
/// sequence value out of order.
fn allows_assignment(assignment: &Assignment, target: &Table) -> bool {
    let AssignmentTarget::ColumnName(name) = &assignment.target else { return false };
    let Some(column) = column_named(target, name) else { return false };
    let is_key = target.key.contains(&column.id)
        || target.indexes.iter().any(|index| index.unique && index.columns.contains(&column.id))
        || target.foreign_keys.iter().any(|key| key.columns.contains(&column.id));
    let is_default = matches!(&assignment.value, Expr::Identifier(word) if fold(word) == "default");
    !is_key && !is_default
}

fn is_grouping_set(key: &Expr) -> bool {
    matches!(key, Expr::Rollup(_) | Expr::Cube(_) | Expr::GroupingSets(_) | Expr::Tuple(_))
}

fn column_named<'t>(table: &'t Table, name: &ObjectName) -> Option<&'t Column> {
    table.columns.get(table.position_of(&fold(name.0.last()?.as_ident()?))?)
}

/// True if the tree calls a function whose name satisfies the predicate.
fn calls_function(tree: &impl Visit, predicate: impl Fn(&str) -> bool) -> bool {
    syntax::any_expression(tree, |expr| {
        let Expr::Function(call) = expr else { return false };
        predicate(&call.name.0.last().and_then(|part| part.as_ident()).map(fold).unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_sizes(plan: &BatchPlan, events: &[Row]) -> Vec<usize> {
        plan.split(events).into_iter().map(<[Row]>::len).collect()
    }

    #[test]
    fn batch_ends_before_parent_that_was_already_referenced() {
        let plan = BatchPlan {
            statements: vec![],
            event_id: None,
            references: vec![ForeignKeyColumns { parent: 0, child: 1 }],
        };
        let event = |id: i32, parent: Option<i64>| vec![Value::Int4(id), parent.map_or(Value::Null, Value::Int8)];
        let events = [event(1, None), event(2, Some(1)), event(3, Some(5)), event(4, Some(4)), event(5, None)];
        assert_eq!(batch_sizes(&plan, &events), [4, 1]);
        assert!(batch_sizes(&plan, &[]).is_empty());
    }

    #[test]
    fn sorted_batch_has_strictly_ascending_ids() {
        let plan = BatchPlan { statements: vec![], event_id: Some(0), references: vec![] };
        let events = ["a", "c", "b", "b", "d"].map(|id| vec![Value::Text(id.to_owned())]);
        assert_eq!(batch_sizes(&plan, &events), [2, 1, 2]);
    }
}
