//! Triggers, which fire on the node that runs the statement.
//!
//! Invariant: only the row executor fires triggers. Replicas, moves and splits receive finished rows, so a trigger
//! fires once for each row.

mod built_in;
mod cascades;
mod copy;
mod partition;
mod queue;
mod table;

pub use built_in::BUILT_IN_TRIGGER_FUNCTIONS;
pub(super) use cascades::Cascades;
pub use copy::TriggeredCopy;
pub(super) use queue::EventQueue;
pub use queue::fire_deferred_triggers;

use super::RunContext;
use crate::access::Identity;
use crate::schema::Definitions;
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, Table, Trigger, TriggerEvent, TriggerTiming};
use atoll_ports::cluster::Transaction;
use atoll_sql::syntax::tree::Name;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use table::TableRules;

/// The triggers and constraints of the tables that a plan changes, each bound when it is first needed.
pub(super) struct RuleCache {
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
        let (definitions, identity) = (definitions.clone(), identity.clone());
        RuleCache { definitions, identity, is_internal, targets: Vec::new(), tables: Mutex::default() }
    }

    pub fn catalog(&self) -> &Arc<Catalog> {
        self.definitions.catalog()
    }

    /// Returns the triggers of a relation that fire for the plan.
    pub fn triggers(&self, relation: RelationId) -> impl Iterator<Item = &Arc<Trigger>> {
        let triggers = self.catalog().triggers_of(relation).iter();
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
        !self.is_internal && (self.identity.is_replica || self.catalog().unchecked_tables.contains(&table))
    }

    /// Returns true if an updated row of a table must be completed or checked by evaluating expressions.
    pub fn has_expressions(table: &Table) -> bool {
        table.has_computed_columns() || !table.checks.is_empty() || table.columns.iter().any(|c| c.declared.is_some())
    }

    /// Checks that the tables' rules are still those of the plan. A nested statement is bound before it gets its
    /// catalog.
    pub fn check_current(&self, tables: &[Arc<Table>], txn: &dyn Transaction) -> Result<()> {
        let current = txn.catalog();
        let changed = tables.iter().find(|table| !current.has_same_rules(self.catalog(), table.id));
        changed.map_or(Ok(()), |table| Err(definition_changed(table).before_any_effect()))
    }

    /// Checks that rows of `table` have the columns that the plan expects.
    fn check_definition(&self, table: &Table) -> Result<()> {
        let is_same = self.catalog().tables.get(&table.id).is_some_and(|own| own.columns == table.columns);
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

/// Fires the TRUNCATE triggers of a table that have the given timing.
///
/// # Errors
/// Those of the triggers.
pub async fn fire_truncate_triggers(
    cx: &RunContext,
    definitions: &Arc<Definitions>,
    identity: &Identity,
    table: RelationId,
    timing: TriggerTiming,
) -> Result<()> {
    let rules = RuleCache::new(definitions, identity, false).table(table)?;
    rules.fire_for_statement(cx, timing, TriggerEvent::Truncate, &[], None).await
}
