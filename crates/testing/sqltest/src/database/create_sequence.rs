//! CREATE SEQUENCE.

use std::sync::Arc;

use atoll_model::Result;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::CreateSequence;

use super::catalog::Definition;
use super::names;
use super::scope::Scope;
use super::sequence::Sequence;

/// Runs CREATE SEQUENCE.
pub(super) fn create(scope: &mut Scope<'_>, statement: &CreateSequence) -> Result<()> {
    let schema = names::schema_for(scope, &statement.name, statement.persistence)?;
    if statement.if_not_exists && scope.catalog.find(&schema, &statement.name.name).is_some() {
        return Ok(());
    }
    let sequence = Sequence::new(scope.context(), TypeId::INT8, &statement.options)?;
    scope.catalog.add(&schema, statement.name.name.clone(), Definition::Sequence(Arc::new(sequence)), None)?;
    Ok(())
}
