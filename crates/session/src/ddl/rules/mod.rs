//! Binds triggers, policies and the options of views.
//!
//! Invariant: these commands are authorized here, while they are bound.

mod policy;
mod target;
mod trigger;
mod view;

pub(super) use view::{set_view_options, with_recursion};

use super::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, RelationName, Result, RuleChange};
use atoll_sql::syntax::tree::{Statement, TableAction, TableToggle};
use target::Target;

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
