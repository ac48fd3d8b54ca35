//! Binds triggers, policies and the options of views.
//!
//! Invariant: these commands are authorized here, while they are bound.

mod policy;
mod trigger;
mod view;

pub(super) use view::{set_view_options, with_recursion};

use super::{Binder, BoundDdl, undefined_table};
use atoll_model::{CatalogCommand, Error, ErrorKind, NamedObject, RelationId, RelationName, Result, RuleChange};
use atoll_sql::algebra::{self, Plan};
use atoll_sql::syntax::tree::{Statement, TableAction, TableToggle};
use std::sync::Arc;

/// Binds CREATE TRIGGER, CREATE POLICY and ALTER POLICY.
pub(super) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    let (tag, command) = match statement {
        Statement::CreateTrigger(create) => ("CREATE TRIGGER", trigger::create(binder, create)?),
        Statement::CreatePolicy { policy, permissive, command } => {
            ("CREATE POLICY", policy::create(binder, policy, *permissive, *command)?)
        }
        Statement::AlterPolicy(policy) => ("ALTER POLICY", policy::alter(binder, policy)?),
        _ => return Ok(None),
    };
    Ok(Some(BoundDdl::single(tag, command)))
}

/// Binds an action of ALTER TABLE or ALTER VIEW. Returns `None` if it changes no rule.
pub(super) fn bind_action(
    binder: &Binder<'_>,
    relation: &RelationName,
    action: &TableAction,
) -> Result<Option<Vec<CatalogCommand>>> {
    let security = |change| Target::owned_table(binder, relation, "row-level security").map(|_| vec![change]);
    let changes = match action {
        TableAction::SetTrigger { mode, triggers } => trigger::set_firing(binder, relation, *mode, triggers)?,
        TableAction::Toggle(TableToggle::EnableRowSecurity) => security(RuleChange::EnableRowSecurity(true))?,
        TableAction::Toggle(TableToggle::DisableRowSecurity) => security(RuleChange::EnableRowSecurity(false))?,
        TableAction::Toggle(TableToggle::ForceRowSecurity) => security(RuleChange::ForceRowSecurity(true))?,
        TableAction::Toggle(TableToggle::NoForceRowSecurity) => security(RuleChange::ForceRowSecurity(false))?,
        _ => match view::alter(binder, relation, action)? {
            Some(options) => vec![RuleChange::SetViewOptions(options)],
            None => return Ok(None),
        },
    };
    let (relation, _) = trigger::storing_relation(binder, relation);
    Ok(Some(changes.into_iter().map(|change| CatalogCommand::Rule(relation.clone(), change)).collect()))
}

/// A table or view that can have rules.
struct Target {
    id: RelationId,
    name: RelationName,
    definition: Arc<algebra::Table>,
}

impl Target {
    /// Resolves a relation. `feature` names the kind of rule in errors.
    fn open(binder: &Binder<'_>, name: &RelationName, feature: &str) -> Result<Target> {
        let catalog = binder.catalog;
        let reject = |kind, what: &str| Error::new(kind, format!("{what} \"{name}\" cannot have {feature}"));
        let id = match catalog.names.get(name).ok_or_else(|| undefined_table(name))? {
            NamedObject::Table(id) if catalog.topics.contains_key(id) => {
                return Err(reject(ErrorKind::NotSupported, "topic").detail("Its consumers process all its events."));
            }
            NamedObject::Fragment(_) => {
                return Err(reject(ErrorKind::NotSupported, "partition").hint("Use the partitioned table instead."));
            }
            NamedObject::Table(id) | NamedObject::View(id)
                if name.system_name().is_none() && !catalog.materialized.contains_key(id) =>
            {
                *id
            }
            _ => return Err(reject(ErrorKind::WrongObjectType, "relation")),
        };
        let definition = binder.definitions.relation(name)?.ok_or_else(|| undefined_table(name))?;
        Ok(Target { id, name: name.clone(), definition })
    }

    /// Resolves a table that the current role owns.
    fn owned_table(binder: &Binder<'_>, name: &RelationName, feature: &str) -> Result<Target> {
        let target = Target::open(binder, name, feature)?;
        binder.check_owner(target.id, target.kind(), name)?;
        if target.is_view() {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table")));
        }
        Ok(target)
    }

    fn is_view(&self) -> bool {
        self.definition.view.is_some()
    }

    fn kind(&self) -> &'static str {
        if self.is_view() { "view" } else { "table" }
    }

    fn column_index(&self, name: &str) -> Result<usize> {
        self.definition.column_index(name).ok_or_else(|| {
            let message = format!("column \"{name}\" of relation \"{}\" does not exist", self.name);
            Error::new(ErrorKind::UndefinedColumn, message)
        })
    }
}

fn reject_parameters(plan: &Plan) -> Result<()> {
    match plan.parameters.len() {
        0 => Ok(()),
        number => Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter ${number}"))),
    }
}
