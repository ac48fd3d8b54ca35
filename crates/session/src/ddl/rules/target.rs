//! Resolves the table or view of a trigger, a policy or a view option.

use crate::ddl::names::undefined_column;
use crate::ddl::{Binder, undefined_table};
use atoll_model::{Error, ErrorKind, NamedObject, RelationId, RelationName, Result};
use atoll_sql::algebra;
use std::sync::Arc;

/// A table or view that can have rules.
pub(super) struct Target {
    pub(super) id: RelationId,
    pub(super) name: RelationName,
    pub(super) definition: Arc<algebra::Table>,
}

impl Target {
    /// Resolves a relation. `feature` names the kind of rule in errors.
    pub(super) fn open(binder: &Binder<'_>, name: &RelationName, feature: &str) -> Result<Target> {
        let catalog = binder.catalog;
        let reject = |kind, what: &str| Error::new(kind, format!("{what} \"{name}\" cannot have {feature}"));
        let id = match catalog.names().get(name).ok_or_else(|| undefined_table(name))? {
            NamedObject::Table(id) if catalog.topics().contains_key(id) => {
                return Err(reject(ErrorKind::NotSupported, "topic").detail("Its consumers process all its events."));
            }
            NamedObject::Fragment(_) => {
                return Err(reject(ErrorKind::NotSupported, "partition").hint("Use the partitioned table instead."));
            }
            NamedObject::Table(id) | NamedObject::View(id)
                if name.system_name().is_none() && !catalog.materialized().contains_key(id) =>
            {
                *id
            }
            _ => return Err(reject(ErrorKind::WrongObjectType, "relation")),
        };
        let definition = binder.definitions.relation(name)?.ok_or_else(|| undefined_table(name))?;
        Ok(Target { id, name: name.clone(), definition })
    }

    /// Resolves a table that the current role owns.
    pub(super) fn owned_table(binder: &Binder<'_>, name: &RelationName, feature: &str) -> Result<Target> {
        let target = Target::open(binder, name, feature)?;
        binder.check_owner(target.id, target.kind(), name)?;
        if target.is_view() {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table")));
        }
        Ok(target)
    }

    pub(super) fn is_view(&self) -> bool {
        self.definition.view.is_some()
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.is_view() { "view" } else { "table" }
    }

    pub(super) fn column_index(&self, name: &str) -> Result<usize> {
        self.definition.column_index(name).ok_or_else(|| undefined_column(name, &self.name))
    }
}
