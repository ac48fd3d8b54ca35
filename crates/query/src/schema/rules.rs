//! The triggers, policies and view options that the binder applies.
//!
//! Invariant: policies apply exactly to the statements that are bound [for a role](CatalogSchema::for_role). Stored
//! definitions and the server's own statements are bound without one.

use super::{Caller, CatalogSchema, Source, input_table};
use crate::system::is_partitioned;
use atoll_model::{
    Catalog, Error, ErrorKind, Policy, RelationId, Result, RoutineBody, Securable, Trigger, TriggerEvent,
    TriggerFunction, TriggerTiming, ViewOptions,
};
use atoll_sql::algebra::{Column, Table};
use atoll_sql::bind::Rules;
use atoll_sql::syntax::reads_row_version;
use atoll_sql::syntax::tree::Name;
use std::sync::Arc;

/// Defines the table of a `TransitionTable`.
pub(crate) fn transition_table(name: &str, columns: Vec<Column>) -> Arc<Table> {
    Arc::new(Table { schema: Name::default(), columns, ..Arc::unwrap_or_clone(input_table(name, [])) })
}

/// Returns the policies that apply to a role, or `None` if row-level security does not restrict it.
pub fn applicable_policies(catalog: &Catalog, table: RelationId, role: &str) -> Option<Vec<Arc<Policy>>> {
    let has_role = |other: &str| {
        role == other
            || catalog
                .security()
                .has_privileges_of_role(role, catalog.security().resolve_role(other, Securable::Relation(table)))
    };
    let applies = |policy: &&Arc<Policy>| policy.roles.is_empty() || policy.roles.iter().any(|other| has_role(other));
    catalog
        .security()
        .is_row_security_active(table, role)
        .then(|| catalog.row_security().policies_of(table).iter().filter(applies).cloned().collect())
}

/// Returns true if a table can store `xmin`, and the function of one of its row triggers reads that of OLD or NEW.
pub(crate) fn triggers_read_version(catalog: &Catalog, table: RelationId) -> bool {
    let reads_version = |trigger: &Arc<Trigger>| match &trigger.function {
        TriggerFunction::Routine(function) if trigger.for_each_row => {
            let body = catalog.routines().get(function).map(|routine| &routine.body);
            matches!(body, Some(RoutineBody::PlPgSql(block)) if reads_row_version(block))
        }
        _ => false,
    };
    catalog.triggers().of(table).iter().any(reads_version)
        && catalog.tables().get(&table).is_some_and(|stored| super::tables::row_version(catalog, stored).is_ok())
}

impl Rules for CatalogSchema<'_> {
    fn is_stored(&self, table: &Table) -> bool {
        matches!(self.definitions.find_source(table), Some(Source::Table(_) | Source::Fragment(..)))
    }

    fn is_partitioned(&self, table: &Table) -> bool {
        self.definitions.class_oid(table).is_some_and(|oid| is_partitioned(self.catalog(), oid))
    }

    fn with_row_version(&self, table: &Table) -> Result<Arc<Table>> {
        let stored = self.catalog().tables().get(&RelationId(table.oid));
        let stored = stored.ok_or_else(|| Error::internal("the table is not stored"))?;
        let mut translated = Table { computed: Default::default(), ..table.clone() };
        translated.columns.push(super::tables::row_version(self.catalog(), stored)?);
        Ok(self.with_computed(stored, translated))
    }

    fn has_trigger_on_version(&self, table: &Table) -> bool {
        let id = RelationId(table.oid);
        self.caller.is_some()
            && self.catalog().tables().get(&id).is_some_and(|stored| stored.row_version_position().is_some())
            && triggers_read_version(self.catalog(), id)
    }

    fn view_options(&self, view: &Table) -> Option<&ViewOptions> {
        self.catalog().view_options().get(&RelationId(view.oid))
    }

    fn runs_as_invoker(&self, view: &Table) -> bool {
        self.caller.is_some() && self.view_options(view).is_some_and(|options| options.security_invoker)
    }

    fn can_update_identities(&self) -> bool {
        self.caller.as_ref().is_some_and(|caller| caller.is_replicated)
    }

    fn has_instead_trigger(&self, view: &Table, event: TriggerEvent) -> bool {
        let mut triggers = self.catalog().triggers().of(RelationId(view.oid)).iter();
        triggers.any(|trigger| trigger.timing == TriggerTiming::InsteadOf && trigger.events.contains(&event))
    }

    fn policies(&self, table: &Table, view: Option<&Table>) -> Result<Option<Vec<Arc<Policy>>>> {
        let Some(Caller { identity, is_replicated: false, .. }) = self.caller else { return Ok(None) };
        let catalog = self.catalog();
        let id = RelationId(table.oid);
        let role = view.map_or(&*identity.current_user, |view| catalog.security().owner_of(RelationId(view.oid)));
        let policies = applicable_policies(catalog, id, role);
        if policies.is_some() && !identity.row_security {
            let message = format!("query would be affected by row-level security policy for table \"{}\"", table.name);
            let error = Error::new(ErrorKind::InsufficientPrivilege, message);
            let hint = "To disable the policy for the table's owner, use ALTER TABLE NO FORCE ROW LEVEL SECURITY.";
            return Err(if catalog.security().has_privileges_of_role(role, catalog.security().owner_of(id)) {
                error.hint(hint)
            } else {
                error
            });
        }
        Ok(policies)
    }

    fn table_of_fragment(&self, fragment: &Table) -> Result<Option<Arc<Table>>> {
        match self.definitions.source(fragment)? {
            Source::Fragment(table, _) => self.definitions.relation(&table.name),
            _ => Ok(None),
        }
    }

    fn transition_table(&self, name: &str) -> Option<&Arc<Table>> {
        self.caller?.transition_tables.iter().map(|rows| &rows.table).find(|table| table.name == name)
    }
}
