//! The bound triggers and constraints of the tables that a plan changes. Their expressions are plans themselves.

use super::partition_router::Router;
use super::plan::{BindOptions, RowPlan};
use crate::access::Identity;
use crate::interrupt::Interrupt;
use crate::schema::{CatalogSchema, DEFINITION_SETTINGS, Definitions};
use atoll_model::{
    Catalog, ColumnId, Error, ErrorKind, RelationId, Result, Table, Trigger, TriggerEvent, TriggerTiming,
};
use atoll_ports::cluster::CatalogAccess;
use atoll_sql::algebra::{self, Action, Expr, Modify, Relation};
use atoll_sql::bind::Context;
use atoll_sql::eval::RowEvent;
use atoll_sql::syntax::tree::{self, Name};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Type;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

pub(crate) struct TableRules {
    pub table: Arc<algebra::Table>,
    pub(crate) row_type: Type,
    /// True if the table stores `xmin`.
    pub(crate) has_versions: bool,
    /// The enabled triggers.
    pub(crate) triggers: Vec<BoundTrigger>,
    /// Present if a partition has triggers of its own, or an order of columns that triggers can see.
    pub(crate) router: Option<Router>,
    /// The partitions with their own order of columns, by position. Empty if the table has no triggers.
    reordered: BTreeMap<usize, ReorderedPartition>,
    definitions: Arc<Definitions>,
    identity: Identity,
    insert_plan: OnceLock<Result<Arc<RowPlan>>>,
}

/// A partition whose rows a trigger function sees in another order of columns.
pub(crate) struct ReorderedPartition {
    pub table: Arc<algebra::Table>,
    pub row_type: Type,
}

pub(crate) struct BoundTrigger {
    pub definition: Arc<Trigger>,
    pub(crate) events: Vec<TriggerEvent>,
    /// The indexes of the columns whose update fires the trigger. Empty if every update does.
    pub(crate) columns: Vec<usize>,
    pub(crate) condition: Option<RowPlan>,
    /// The plan that a built-in function evaluates.
    pub built_in_plan: OnceLock<Result<Arc<RowPlan>>>,
}

/// Selects row triggers by the relation to which they belong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    Table,
    Partitions,
}

/// The triggers and constraints of the tables that a plan changes, each bound when it is first needed.
pub(crate) struct RuleCache {
    definitions: Arc<Definitions>,
    identity: Identity,
    /// True for a statement of the server, which fires no triggers.
    pub is_internal: bool,
    /// The operations of the statement, each with the name by which it refers to the table. That can be a partition's.
    pub targets: Vec<(RelationId, Name, TriggerEvent)>,
    tables: Mutex<BTreeMap<RelationId, Arc<TableRules>>>,
}

impl RuleCache {
    pub fn new(definitions: &Arc<Definitions>, identity: &Identity, is_internal: bool) -> Self {
        let definitions = definitions.clone();
        let identity = identity.clone();
        RuleCache { definitions, identity, is_internal, targets: Vec::new(), tables: Mutex::default() }
    }

    pub fn catalog(&self) -> &Arc<Catalog> {
        self.definitions.catalog()
    }

    /// Returns the triggers of a relation that fire for the plan.
    pub fn triggers(&self, relation: RelationId) -> impl Iterator<Item = &Arc<Trigger>> {
        let triggers = self.catalog().triggers().of(relation).iter();
        triggers.filter(|trigger| !self.is_internal && trigger.is_enabled(self.identity.is_replica))
    }

    /// Returns the events for which a trigger fires. A partition's statement trigger needs a statement that names it.
    fn events(&self, relation: RelationId, trigger: &Trigger) -> Vec<TriggerEvent> {
        let mut events = trigger.events.clone();
        if let Some(fragment) = trigger.fragment().filter(|_| !trigger.for_each_row) {
            events.retain(|event| self.targets.contains(&(relation, fragment.into(), *event)));
        }
        events
    }

    /// Returns true if foreign keys are off for changes to a table. PostgreSQL enforces them with triggers.
    pub fn skips_foreign_keys(&self, table: RelationId) -> bool {
        !self.is_internal && (self.identity.is_replica || self.catalog().unchecked_tables().contains(&table))
    }

    /// Returns true if an updated row of a table must be completed or checked by evaluating expressions.
    pub fn has_expressions(table: &Table) -> bool {
        table.has_computed_columns() || !table.checks.is_empty() || table.columns.iter().any(|c| c.declared.is_some())
    }

    /// Checks that the tables' rules are still those of the plan. A nested statement is bound before it gets its
    /// catalog.
    pub fn check_current(&self, tables: &[Arc<Table>], txn: &dyn CatalogAccess) -> Result<()> {
        let current = txn.catalog();
        let changed = tables.iter().find(|table| !current.has_same_rules(self.catalog(), table.id));
        changed.map_or(Ok(()), |table| Err(definition_changed(table).before_any_effect()))
    }

    /// Checks that rows of `table` have the columns that the plan expects.
    pub(crate) fn check_definition(&self, table: &Table) -> Result<()> {
        let is_same = self.catalog().tables().get(&table.id).is_some_and(|own| own.columns == table.columns);
        if is_same { Ok(()) } else { Err(definition_changed(table)) }
    }

    pub fn table(&self, relation: RelationId) -> Result<Arc<TableRules>> {
        if let Some(rules) = self.tables.lock().get(&relation) {
            return Ok(rules.clone());
        }
        let rules = Arc::new(TableRules::new(self, relation)?);
        self.tables.lock().insert(relation, rules.clone());
        Ok(rules)
    }
}

fn definition_changed(table: &Table) -> Error {
    let message = format!("the definition of table \"{}\" has changed since the statement began", table.name);
    Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction.")
}

impl TableRules {
    pub(crate) fn new(cache: &RuleCache, relation: RelationId) -> Result<TableRules> {
        let RuleCache { definitions, identity, .. } = cache;
        let missing = || Error::internal("the target of a change is not in the catalog");
        let name = cache.catalog().relation_name(relation).ok_or_else(missing)?;
        let table = definitions.relation(name)?.ok_or_else(missing)?;
        let mut rules = TableRules {
            row_type: table.row_type(),
            table,
            has_versions: cache
                .catalog()
                .tables()
                .get(&relation)
                .is_some_and(|own| own.row_version_position().is_some()),
            triggers: Vec::new(),
            router: None,
            reordered: BTreeMap::new(),
            definitions: definitions.clone(),
            identity: identity.clone(),
            insert_plan: OnceLock::new(),
        };
        if let Some(stored) = cache.catalog().tables().get(&relation) {
            if cache.triggers(relation).any(|trigger| trigger.for_each_row) {
                rules.reordered = reordered_partitions(definitions, stored)?;
            }
            if !rules.reordered.is_empty() || cache.triggers(relation).any(|trigger| trigger.partition.is_some()) {
                rules.router = Some(Router::new(stored, &rules.table));
            }
        }
        for trigger in cache.triggers(relation) {
            rules.triggers.push(BoundTrigger {
                definition: trigger.clone(),
                events: cache.events(relation, trigger),
                columns: rules.firing_columns(trigger),
                condition: trigger.condition.as_ref().map(|text| rules.bind_condition(trigger, text)).transpose()?,
                built_in_plan: OnceLock::new(),
            });
        }
        Ok(rules)
    }

    pub(crate) fn id(&self) -> RelationId {
        RelationId(self.table.oid)
    }

    pub(crate) fn indexes(&self, columns: &[ColumnId]) -> Vec<usize> {
        let index = |id: &ColumnId| match self.definitions.catalog().tables().get(&self.id()) {
            Some(table) => table.columns.iter().filter(|column| !column.hidden).position(|column| column.id == *id),
            None => usize::from(id.0).checked_sub(1),
        };
        columns.iter().filter_map(index).collect()
    }

    /// Returns the columns after UPDATE OF, and the inputs of the generated ones. A BEFORE trigger can change any
    /// input, so PostgreSQL then counts all generated columns as updated.
    fn firing_columns(&self, trigger: &Trigger) -> Vec<usize> {
        let has_before_trigger = self.definitions.catalog().triggers().of(self.id()).iter().any(|other| {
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

    fn bind_condition(&self, trigger: &Trigger, text: &str) -> Result<RowPlan> {
        let condition = parse_expression(text)?;
        let mut partitions = self.reordered.values().map(|partition| &partition.table);
        let table = partitions.find(|own| trigger.fragment() == Some(own.name.as_str())).unwrap_or(&self.table);
        self.bind(&|context| context.trigger_condition(table, &condition))
    }

    /// Binds a plan as a stored definition, which does not depend on the session's path or privileges.
    pub(crate) fn bind(&self, bind: &dyn Fn(Context<'_>) -> Result<algebra::Plan>) -> Result<RowPlan> {
        let schema = CatalogSchema::stored(&self.definitions, self.identity.database);
        let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: "" };
        let options = BindOptions { is_internal: true, ..BindOptions::default() };
        RowPlan::new(&self.definitions, &self.identity, options, &|_, _| bind(context)).map_err(Error::without_position)
    }

    /// Returns the plan of `INSERT … DEFAULT VALUES`, which has the table's defaults and constraints.
    pub fn insert_plan(&self) -> Result<Arc<RowPlan>> {
        let bind = || {
            let insert = insert_statement(build::qualified_name(&self.table.schema, &self.table.name), &[]);
            self.bind(&|context| context.statement(&insert, &[])).map(Arc::new)
        };
        self.insert_plan.get_or_init(bind).clone()
    }

    /// Returns the partition of a change's row, if triggers depend on it.
    pub(crate) fn position(&self, row: RowEvent<'_>, interrupt: &Interrupt) -> Result<Option<usize>> {
        self.router.as_ref().map_or(Ok(None), |router| router.position(row, interrupt))
    }

    /// Returns the partition of a change's row, if that has its own order of columns.
    pub(crate) fn reordered_partition(
        &self,
        row: RowEvent<'_>,
        interrupt: &Interrupt,
    ) -> Result<Option<&ReorderedPartition>> {
        if self.reordered.is_empty() {
            return Ok(None);
        }
        Ok(self.position(row, interrupt)?.and_then(|position| self.reordered.get(&position)))
    }

    /// Returns true if the triggers of partitions see an update as a delete and an insert.
    pub(crate) fn moves(&self, row: RowEvent<'_>, interrupt: &Interrupt) -> Result<bool> {
        self.router.as_ref().map_or(Ok(false), |router| router.moves(row, interrupt))
    }

    /// Returns true for a row trigger within `scope` that applies to the partition at `position`.
    pub(crate) fn covers(&self, trigger: &Trigger, scope: Scope, position: Option<usize>) -> bool {
        let own = if trigger.partition.is_some() { Scope::Partitions } else { Scope::Table };
        trigger.for_each_row
            && (scope == Scope::All || scope == own)
            && self.router.as_ref().is_none_or(|router| router.covers(trigger, position))
    }
}

fn reordered_partitions(definitions: &Definitions, stored: &Table) -> Result<BTreeMap<usize, ReorderedPartition>> {
    let mut partitions = BTreeMap::new();
    for position in stored.column_orders.iter().filter_map(|order| stored.fragments.position_of(&order.fragment)) {
        let table = definitions.relation(&stored.name.sibling(&stored.fragments[position].name))?;
        partitions.extend(table.map(|table| (position, ReorderedPartition { row_type: table.row_type(), table })));
    }
    Ok(partitions)
}

/// Returns an INSERT without a source, whose plan has the defaults and the constraints of a table. It binds only if
/// rows with these columns can be inserted.
pub fn insert_statement(table: tree::QualifiedName, columns: &[Name]) -> tree::Dml {
    tree::Dml::from(tree::Insert {
        with: None,
        target: build::target_table(table),
        columns: columns.iter().map(|name| build::target_column(name)).collect(),
        overriding: None,
        source: None,
        on_conflict: None,
        row_aliases: tree::RowAliases::default(),
        returning: Vec::new(),
    })
}

/// Returns the change and the defaults of the plan of an [`insert_statement`].
pub(crate) fn insert_of(plan: &RowPlan) -> Result<(&Modify, &[Expr])> {
    if let Relation::Project(input, _) = &plan.algebra.root
        && let Relation::Modify(_, modify) = &**input
        && let [(_, Action::Insert(defaults, _))] = modify.actions.as_slice()
    {
        return Ok((modify, defaults));
    }
    Err(Error::internal("INSERT ... DEFAULT VALUES has an unexpected plan"))
}
