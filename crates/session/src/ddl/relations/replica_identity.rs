//! Binds REPLICA IDENTITY, and lets a partition keep its identity and publications through ATTACH and DETACH.

use crate::ddl::names::column_names;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, PublicationChange, PublicationCommand, RelationName, ReplicaIdentity,
    Result, Table,
};
use atoll_query::system::stored_index_name;
use atoll_sql::syntax::tree::{TableAction, TableToggle};

/// Returns the identity that an action declares, with the index's name as it was written.
pub(super) fn declared_by(action: &TableAction) -> Option<ReplicaIdentity> {
    Some(match action {
        TableAction::Toggle(TableToggle::ReplicaIdentityDefault) => ReplicaIdentity::Default,
        TableAction::Toggle(TableToggle::ReplicaIdentityFull) => ReplicaIdentity::Full,
        TableAction::Toggle(TableToggle::ReplicaIdentityNothing) => ReplicaIdentity::Nothing,
        TableAction::ReplicaIdentityIndex(index) => ReplicaIdentity::Index(index.to_string()),
        _ => return None,
    })
}

/// Sets the identity of a table, or of its partition at `position`.
pub(super) fn set(
    binder: &Binder<'_>,
    table: &Table,
    position: Option<usize>,
    mut identity: ReplicaIdentity,
    bound: &mut BoundDdl,
) -> Result<()> {
    let relation = relation_name(table, position);
    if let ReplicaIdentity::Index(index) = &mut identity {
        let message = format!("index \"{index}\" for table \"{relation}\" does not exist");
        let stored = stored_index_name(binder.catalog, table, position, index);
        *index = stored.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, message))?;
        check_index(table, index)?;
    }
    bound.apply(CatalogCommand::Publication(PublicationCommand::SetIdentity(relation, identity)));
    Ok(())
}

fn relation_name(table: &Table, position: Option<usize>) -> RelationName {
    position.map_or_else(|| table.name.clone(), |position| table.name.sibling(&table.fragments[position].name))
}

/// Checks that the values of an index identify each row at all times.
fn check_index(table: &Table, name: &str) -> Result<()> {
    let Some(index) = table.declared_indexes().find(|index| index.name == name) else { return Ok(()) };
    let definition = index.declared();
    let reject = |kind, adjective: &str| {
        Err(Error::new(kind, format!("cannot use {adjective} index \"{name}\" as replica identity")))
    };
    let mut columns =
        definition.keys.iter().filter_map(|key| table.position(*key.column()?)).map(|at| &table.columns[at]);
    if !definition.unique {
        reject(ErrorKind::WrongObjectType, "non-unique")
    } else if !definition.deferral.is_never() {
        reject(ErrorKind::NotSupported, "non-immediate")
    } else if definition.keys.iter().any(|key| key.column().is_none()) {
        reject(ErrorKind::NotSupported, "expression")
    } else if definition.predicate.is_some() && table.partition_member(name).is_none() {
        reject(ErrorKind::NotSupported, "partial")
    } else if index.invalid {
        reject(ErrorKind::NotSupported, "invalid")
    } else if let Some(column) = columns.find(|column| !column.not_null) {
        let reason = format!("column \"{}\" is nullable", column.name);
        let message = format!("index \"{name}\" cannot be used as replica identity because {reason}");
        Err(Error::new(ErrorKind::WrongObjectType, message))
    } else {
        Ok(())
    }
}

/// Restores the identity and the memberships of a table, or of its partition at `position`, after earlier steps have
/// replaced it with a relation of the same name.
pub(super) fn carry_over(catalog: &Catalog, table: &Table, position: Option<usize>, bound: &mut BoundDdl) {
    let name = relation_name(table, position);
    let identity = catalog.publishing().identity(table, position);
    if identity != ReplicaIdentity::Default {
        bound.cascade(CatalogCommand::Publication(PublicationCommand::SetIdentity(name.clone(), identity)));
    }
    let partition = position.map(|_| name.as_str());
    for member in catalog.publishing().members(table.id).iter().filter(|own| own.partition.as_deref() == partition) {
        let change = PublicationChange::AddTable {
            name: name.clone(),
            columns: member.columns.as_ref().map(|columns| column_names(table, columns)),
            filter: member.filter.clone(),
            filter_columns: column_names(table, &member.filter_columns),
        };
        bound.cascade(CatalogCommand::Publication(PublicationCommand::Alter {
            database: catalog.schemas().database_of(name.schema()),
            name: catalog.publications().name_of(member.publication).to_owned(),
            change,
        }));
    }
}
