//! Binds CREATE POLICY and ALTER POLICY.
//!
//! Invariant: a policy has only the conditions that its command evaluates.

use super::target::Target;
use crate::ddl::Binder;
use crate::ddl::admin::roles;
use crate::ddl::clauses::expression::reject_parameters;
use crate::ddl::clauses::stored;
use atoll_model::{CatalogCommand, Error, ErrorKind, Policy, PolicyCommand, RelationId, Result, RuleChange};
use atoll_sql::syntax::tree;

pub(super) fn create(
    binder: &Binder<'_>,
    clauses: &tree::Policy,
    permissive: bool,
    command: tree::PolicyCommand,
) -> Result<CatalogCommand> {
    let command = match command {
        tree::PolicyCommand::All => PolicyCommand::All,
        tree::PolicyCommand::Select => PolicyCommand::Select,
        tree::PolicyCommand::Insert => PolicyCommand::Insert,
        tree::PolicyCommand::Update => PolicyCommand::Update,
        tree::PolicyCommand::Delete => PolicyCommand::Delete,
    };
    let name = clauses.name.to_string();
    let policy = Policy { id: RelationId(0), name, permissive, command, roles: Vec::new(), using: None, check: None };
    put(binder, table(binder, clauses)?, policy, clauses)
}

pub(super) fn alter(binder: &Binder<'_>, clauses: &tree::Policy) -> Result<CatalogCommand> {
    let table = table(binder, clauses)?;
    let policy = binder.catalog.row_security().policies_of(table.id).iter().find(|policy| policy.name == clauses.name);
    let policy = policy.ok_or_else(|| {
        let message = format!("policy \"{}\" for table \"{}\" does not exist", clauses.name, table.name);
        Error::new(ErrorKind::UndefinedObject, message)
    })?;
    put(binder, table, Policy::clone(policy), clauses)
}

fn table(binder: &Binder<'_>, clauses: &tree::Policy) -> Result<Target> {
    Target::owned_table(binder, &binder.relation_name(&clauses.table)?, "policies")
}

/// Replaces the parts of a policy for which there are clauses.
fn put(binder: &Binder<'_>, table: Target, mut policy: Policy, clauses: &tree::Policy) -> Result<CatalogCommand> {
    if clauses.check.is_some() && matches!(policy.command, PolicyCommand::Select | PolicyCommand::Delete) {
        return Err(Error::new(ErrorKind::Syntax, "WITH CHECK cannot be applied to SELECT or DELETE"));
    }
    if clauses.using.is_some() && policy.command == PolicyCommand::Insert {
        return Err(Error::new(ErrorKind::Syntax, "only WITH CHECK expression allowed for INSERT"));
    }
    if !clauses.roles.is_empty() {
        // PUBLIC has no name, and includes the other roles.
        let names: Option<Vec<String>> =
            clauses.roles.iter().map(|role| roles::grantee(role, binder.identity)).collect();
        policy.roles = names.unwrap_or_default();
        policy.roles.sort();
        policy.roles.dedup();
    }
    for (condition, text) in [(&clauses.using, &mut policy.using), (&clauses.check, &mut policy.check)] {
        let Some(condition) = condition else { continue };
        reject_parameters(&binder.plan(|context| context.policy_condition(&table.definition, condition))?)?;
        *text = Some(stored::expression(binder, condition, std::slice::from_ref(&table.definition), None)?);
    }
    Ok(CatalogCommand::Rule(table.name, RuleChange::PutPolicy(Box::new(policy))))
}
