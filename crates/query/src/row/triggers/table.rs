//! The bound triggers of one table or view: which of them fire, and the call of each.
//!
//! Invariant: triggers with the same timing fire in the order of their names.

use super::partition::{Router, left_partition};
use super::{RuleCache, built_in};
use crate::access::{Identity, TransitionTable, TriggerCall};
use crate::row::backend::TransactionBackend;
use crate::row::environment::StatementEnvironment;
use crate::row::plan::{BindOptions, RowPlan};
use crate::row::{BulkInsert, RunContext};
use crate::schema::{self, CatalogSchema, DEFINITION_SETTINGS, Definitions};
use atoll_model::{ColumnId, Error, RelationId, Result, Trigger, TriggerEvent, TriggerFunction, TriggerTiming};
use atoll_sql::algebra::{self, Relation};
use atoll_sql::bind::Context;
use atoll_sql::eval::{Evaluator, RowEvent};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

pub(in crate::row) struct TableRules {
    pub table: Arc<algebra::Table>,
    /// The enabled triggers.
    pub(super) triggers: Vec<BoundTrigger>,
    /// Present if a partition has triggers of its own.
    router: Option<Router>,
    definitions: Arc<Definitions>,
    identity: Identity,
    insert_plan: OnceLock<Result<Arc<RowPlan>>>,
}

pub(super) struct BoundTrigger {
    pub definition: Arc<Trigger>,
    events: Vec<TriggerEvent>,
    /// The indexes of the columns whose update fires the trigger. Empty if every update does.
    columns: Vec<usize>,
    condition: Option<RowPlan>,
    /// The plan that a built-in function evaluates.
    pub built_in_plan: OnceLock<Result<RowPlan>>,
}

/// Selects row triggers by the relation to which they belong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    Table,
    Partitions,
}

/// The rows that one operation of a statement has changed in a table.
#[derive(Default)]
pub(in crate::row) struct Transitions {
    pub old: Arc<Vec<Vec<Datum>>>,
    pub new: Arc<Vec<Vec<Datum>>>,
}

/// Returns the operation that changes a row in this way.
pub(super) fn event_of(row: RowEvent<'_>) -> TriggerEvent {
    match (row.old, row.new) {
        (None, _) => TriggerEvent::Insert,
        (_, None) => TriggerEvent::Delete,
        _ => TriggerEvent::Update,
    }
}

impl TableRules {
    pub(super) fn new(cache: &RuleCache, relation: RelationId) -> Result<TableRules> {
        let RuleCache { definitions, identity, .. } = cache;
        let missing = || Error::internal("the target of a change is not in the catalog");
        let name = cache.catalog().relation_name(relation).ok_or_else(missing)?;
        let mut rules = TableRules {
            table: definitions.relation(name)?.ok_or_else(missing)?,
            triggers: Vec::new(),
            router: None,
            definitions: definitions.clone(),
            identity: identity.clone(),
            insert_plan: OnceLock::new(),
        };
        for trigger in cache.triggers(relation) {
            rules.triggers.push(BoundTrigger {
                definition: trigger.clone(),
                events: cache.events(relation, trigger),
                columns: rules.firing_columns(trigger),
                condition: trigger.condition.as_ref().map(|text| rules.bind_condition(text)).transpose()?,
                built_in_plan: OnceLock::new(),
            });
        }
        if cache.triggers(relation).any(|trigger| trigger.partition.is_some()) {
            rules.router = cache.catalog().tables.get(&relation).map(|table| Router::new(table, &rules.table));
        }
        Ok(rules)
    }

    pub(super) fn id(&self) -> RelationId {
        RelationId(self.table.oid)
    }

    pub(super) fn indexes(&self, columns: &[ColumnId]) -> Vec<usize> {
        let index = |id: &ColumnId| match self.definitions.catalog().tables.get(&self.id()) {
            Some(table) => table.columns.iter().filter(|column| !column.hidden).position(|column| column.id == *id),
            None => usize::from(id.0).checked_sub(1),
        };
        columns.iter().filter_map(index).collect()
    }

    /// Returns the columns after UPDATE OF, and the inputs of the generated ones. A BEFORE trigger can change any
    /// input, so PostgreSQL then counts all generated columns as updated.
    fn firing_columns(&self, trigger: &Trigger) -> Vec<usize> {
        let has_before_trigger = self.definitions.catalog().triggers_of(self.id()).iter().any(|other| {
            other.for_each_row && other.timing == TriggerTiming::Before && other.events.contains(&TriggerEvent::Update)
        });
        let mut columns = self.indexes(&trigger.columns);
        for (index, expr) in &self.table.computed.generated {
            if columns.contains(index) {
                if has_before_trigger {
                    return Vec::new();
                }
                expr.for_each_column(&mut |input| columns.push(input.index()));
            }
        }
        columns
    }

    fn bind_condition(&self, text: &str) -> Result<RowPlan> {
        let condition = parse_expression(text)?;
        self.bind(&|context| context.trigger_condition(&self.table, &condition))
    }

    /// Binds a plan as a stored definition, which does not depend on the session's path or privileges.
    pub(super) fn bind(&self, bind: &dyn Fn(Context<'_>) -> Result<algebra::Plan>) -> Result<RowPlan> {
        let schema = CatalogSchema::stored(&self.definitions, self.identity.database);
        let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
        let options = BindOptions { is_internal: true, ..BindOptions::default() };
        RowPlan::new(&self.definitions, &self.identity, options, &|_, _| bind(context)).map_err(Error::without_position)
    }

    /// Returns the plan of `INSERT … DEFAULT VALUES`, which has the table's defaults and constraints.
    pub fn insert_plan(&self) -> Result<Arc<RowPlan>> {
        let bind = || {
            let insert = BulkInsert::statement(build::qualified_name(&self.table.schema, &self.table.name), &[]);
            self.bind(&|context| context.statement(&insert, &[])).map(Arc::new)
        };
        self.insert_plan.get_or_init(bind).clone()
    }

    /// Returns the partition of a change's row, if triggers depend on it.
    pub(super) fn position(&self, row: RowEvent<'_>) -> Result<Option<usize>> {
        self.router.as_ref().map_or(Ok(None), |router| router.position(row))
    }

    /// Returns true if the triggers of partitions see an update as a delete and an insert.
    pub(super) fn moves(&self, row: RowEvent<'_>) -> Result<bool> {
        self.router.as_ref().map_or(Ok(false), |router| router.moves(row))
    }

    /// Returns true for a row trigger within `scope` that applies to the partition at `position`.
    pub(super) fn covers(&self, trigger: &Trigger, scope: Scope, position: Option<usize>) -> bool {
        let own = if trigger.partition.is_some() { Scope::Partitions } else { Scope::Table };
        trigger.for_each_row
            && (scope == Scope::All || scope == own)
            && self.router.as_ref().is_none_or(|router| router.covers(trigger, position))
    }

    /// Fires the BEFORE or INSTEAD OF triggers for a row. Returns the row to continue with, or `None` to skip it.
    pub async fn fire_before_row(&self, cx: &RunContext, row: RowEvent<'_>) -> Result<Option<Vec<Datum>>> {
        let Some(current) = self.fire_early(cx, row, Scope::All).await? else { return Ok(None) };
        let row = RowEvent { new: row.new.and(Some(current.as_slice())), ..row };
        if !self.moves(row)? {
            return Ok(Some(current));
        }
        if self.fire_early(cx, RowEvent { new: None, ..row }, Scope::Partitions).await?.is_none() {
            return Ok(None);
        }
        let inserted = self.fire_early(cx, RowEvent { old: None, ..row }, Scope::Partitions).await?;
        inserted
            .map(Some)
            .ok_or_else(|| Error::unsupported("a trigger cannot skip a row that moves into its partition"))
    }

    async fn fire_early(&self, cx: &RunContext, row: RowEvent<'_>, scope: Scope) -> Result<Option<Vec<Datum>>> {
        let (event, mut current) = (event_of(row), row.new.or(row.old).unwrap_or_default().to_vec());
        let mut position = self.position(row)?;
        for trigger in &self.triggers {
            let definition = &trigger.definition;
            let is_due = definition.timing != TriggerTiming::After && self.covers(definition, scope, position);
            let row = RowEvent { new: row.new.and(Some(current.as_slice())), ..row };
            if is_due && trigger.applies(cx, event, row).await? {
                let Some(returned) = self.call(cx, trigger, event, row, None).await? else { return Ok(None) };
                let next = self.position(RowEvent { new: Some(returned.as_slice()), ..row })?;
                if let Some(fragment) = definition.fragment().filter(|_| next != position) {
                    return Err(left_partition(fragment));
                }
                (current, position) = (returned, next);
            }
        }
        Ok(Some(current))
    }

    pub fn fire_for_statement<'a>(
        &'a self,
        cx: &'a RunContext,
        timing: TriggerTiming,
        event: TriggerEvent,
        assigned: &'a [usize],
        transitions: Option<&'a Transitions>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let row = RowEvent { table: &self.table, old: None, new: None, assigned };
            for trigger in &self.triggers {
                let is_due = !trigger.definition.for_each_row && trigger.definition.timing == timing;
                if is_due && trigger.applies(cx, event, row).await? {
                    self.call(cx, trigger, event, row, transitions).await?;
                }
            }
            Ok(())
        })
    }

    pub(super) async fn call(
        &self,
        cx: &RunContext,
        trigger: &BoundTrigger,
        event: TriggerEvent,
        row: RowEvent<'_>,
        transitions: Option<&Transitions>,
    ) -> Result<Option<Vec<Datum>>> {
        cx.interrupt.check()?;
        tokio::task::coop::consume_budget().await;
        let function = match &trigger.definition.function {
            TriggerFunction::Routine(function) => *function,
            TriggerFunction::BuiltIn(name) => return built_in::call(cx, self, trigger, name, row).await,
        };
        let (trigger, mut transition_tables) = (&*trigger.definition, Vec::new());
        if let Some(Transitions { old, new }) = transitions {
            for (name, rows) in [(&trigger.old_table, old), (&trigger.new_table, new)] {
                let table = name.as_ref().map(|name| schema::transition_table(name, self.table.columns.clone()));
                transition_tables.extend(table.map(|table| TransitionTable { table, rows: rows.clone() }));
            }
        }
        let (table, old, new) = (&self.table, row.old, row.new);
        let partition = self.router.as_ref().map_or(Ok(None), |router| router.relation(trigger, row))?;
        let _depth = DepthGuard::enter(&cx.nesting.trigger_depth);
        cx.session
            .call_trigger(TriggerCall { function, trigger, event, table, partition, old, new, transition_tables })
            .await
    }
}

impl BoundTrigger {
    /// Returns true if the trigger's events, columns and condition match a change.
    pub async fn applies(&self, cx: &RunContext, event: TriggerEvent, row: RowEvent<'_>) -> Result<bool> {
        let has_column = event != TriggerEvent::Update
            || self.columns.is_empty()
            || self.columns.iter().any(|column| row.assigned.contains(column));
        match &self.condition {
            _ if !has_column || !self.events.contains(&event) => Ok(false),
            Some(condition) => is_true(condition, cx, row).await,
            None => Ok(true),
        }
    }
}

/// Evaluates a plan of [`Context::trigger_condition`].
fn is_true<'a>(plan: &'a RowPlan, cx: &'a RunContext, row: RowEvent<'a>) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let [_, Relation::Map(_, conditions), Relation::Values { columns, .. }] = plan.algebra.root.operators()[..]
        else {
            return Err(Error::internal("the condition of a trigger has an unexpected plan"));
        };
        let environment = StatementEnvironment::new(plan, cx);
        let mut backend = TransactionBackend::for_expressions(plan, cx);
        let mut evaluator = Evaluator::new(&plan.algebra, &[], &mut backend, &environment);
        let (old, new) = columns.split_at(columns.len() / 2);
        let values = old.iter().zip(row.old.unwrap_or_default()).chain(new.iter().zip(row.new.unwrap_or_default()));
        values.for_each(|(column, value)| evaluator.set(*column, value.clone()));
        Ok(evaluator.evaluate(&conditions[0].1).await? == Datum::Bool(true))
    })
}

/// Counts a running trigger function until it is dropped.
struct DepthGuard<'a>(&'a AtomicUsize);

impl<'a> DepthGuard<'a> {
    fn enter(depth: &'a AtomicUsize) -> Self {
        depth.fetch_add(1, Ordering::Relaxed);
        DepthGuard(depth)
    }
}

impl Drop for DepthGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
