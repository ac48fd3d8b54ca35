//! Changes to publications and replica identities.
//!
//! Invariant: a published table never becomes leaderless or adopted, because its subscribers would silently miss its
//! later changes.

use super::errors::unexpected_object;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, ColumnId, DatabaseId, Error, ErrorKind, Fragment, ObjectId, Obstacle, Publication, PublicationChange,
    PublicationCommand, PublicationMember, RelationId, RelationName, ReplicaIdentity, Replication, Result, Table,
    TablePublishing,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of publications. A write to a table looks at all of them.
pub(super) const MAX_PUBLICATIONS: usize = 1024;

pub(super) fn apply(catalog: &mut Catalog, command: &PublicationCommand) -> Result<()> {
    start_recording_identities(catalog);
    match command {
        PublicationCommand::Create { database, name, all_tables, options } => {
            check_name(catalog, *database, name)?;
            limits::check("publications", catalog.publications.len(), MAX_PUBLICATIONS)?;
            let id = RelationId(catalog.fresh_id()?);
            let publication = Publication {
                id,
                database: *database,
                name: name.clone(),
                all_tables: *all_tables,
                schemas: BTreeMap::new(),
                options: options.clone(),
            };
            catalog.publications.insert(id, Arc::new(publication));
            Ok(())
        }
        PublicationCommand::Alter { database, name, change } => {
            let missing = || Error::new(ErrorKind::UndefinedObject, format!("publication \"{name}\" does not exist"));
            let publication = catalog.publications.named(*database, name).ok_or_else(missing)?;
            let publication = Publication::clone(publication);
            alter(catalog, publication, change)
        }
        PublicationCommand::SetIdentity(name, identity) => {
            let (table, partition) = table_and_partition(catalog, name)?;
            let own = catalog.table_publishing.get_or_default(table.id);
            match partition {
                Some(partition) => _ = own.partition_identities.insert(partition, identity.clone()),
                None => own.identity = identity.clone(),
            }
            Ok(())
        }
    }
}

/// Releases before 0.5 accepted REPLICA IDENTITY without recording it. Their tables without a key may have been
/// declared FULL, so they become that.
fn start_recording_identities(catalog: &mut Catalog) {
    if std::mem::replace(&mut catalog.records_identities, true) {
        return;
    }
    let publishing = catalog.publishing();
    let mut keyless = vec![];
    for table in catalog.tables.values() {
        let is_relevant = publishing.obstacle(table).is_none_or(Obstacle::is_specific_to_atoll);
        if is_relevant && publishing.identity_columns(table, None).is_none() {
            let leaves = publishing.leaves(table).into_iter().flatten();
            let leaves = leaves.filter(|leaf| publishing.identity_columns(table, Some(*leaf)).is_none());
            let partition_identities =
                leaves.map(|leaf| (table.fragments[leaf].name.clone(), ReplicaIdentity::Full)).collect();
            let own = TablePublishing { members: vec![], identity: ReplicaIdentity::Full, partition_identities };
            keyless.push((table.id, own));
        }
    }
    catalog.table_publishing.extend(keyless);
}

fn check_name(catalog: &Catalog, database: DatabaseId, name: &str) -> Result<()> {
    names::check(name)?;
    match catalog.publications.named(database, name) {
        Some(_) => Err(Error::new(ErrorKind::DuplicateObject, format!("publication \"{name}\" already exists"))),
        None => Ok(()),
    }
}

pub(super) fn rename(catalog: &mut Catalog, id: RelationId, to: &str) -> Result<()> {
    let old = catalog.publications.get(&id).ok_or_else(|| unexpected_object(&ObjectId::Publication(id)))?;
    check_name(catalog, old.database, to)?;
    let renamed = Publication { name: to.to_owned(), ..Publication::clone(old) };
    catalog.publications.insert(id, Arc::new(renamed));
    Ok(())
}

fn alter(catalog: &mut Catalog, mut publication: Publication, change: &PublicationChange) -> Result<()> {
    match change {
        PublicationChange::SetOptions(options) => publication.options = options.clone(),
        PublicationChange::AddSchema(schema) => {
            publication.schemas.insert(*schema, RelationId(catalog.fresh_id()?));
        }
        PublicationChange::DropSchema(schema) => _ = publication.schemas.remove(schema),
        PublicationChange::AddTable { name, columns, filter, filter_columns } => {
            let (table, partition) = table_and_partition(catalog, name)?;
            let mut others = catalog.publishing().members(table.id).iter();
            if others.any(|other| other.publication == publication.id && other.partition == partition) {
                let message = format!("relation \"{name}\" is already member of publication \"{}\"", publication.name);
                return Err(Error::new(ErrorKind::DuplicateObject, message));
            }
            if let Some(obstacle) = catalog.publishing().obstacle(&table) {
                let kind = if obstacle.is_specific_to_atoll() {
                    ErrorKind::NotSupported
                } else {
                    ErrorKind::InvalidParameterValue
                };
                let message = format!("cannot add relation \"{name}\" to publication");
                return Err(Error::new(kind, message).detail(obstacle.detail()));
            }
            let member = PublicationMember {
                id: RelationId(catalog.fresh_id()?),
                publication: publication.id,
                partition,
                columns: columns.as_deref().map(|names| column_ids(&table, names)),
                filter: filter.clone(),
                filter_columns: column_ids(&table, filter_columns),
            };
            catalog.table_publishing.get_or_default(table.id).members.push(member);
            return Ok(());
        }
    }
    catalog.publications.insert(publication.id, Arc::new(publication));
    Ok(())
}

/// Returns the IDs of the named columns, in the order of the table.
fn column_ids(table: &Table, names: &[String]) -> Vec<ColumnId> {
    table.columns.iter().filter(|column| names.contains(&column.name)).map(|column| column.id).collect()
}

fn table_and_partition(catalog: &Catalog, name: &RelationName) -> Result<(Arc<Table>, Option<String>)> {
    match catalog.fragment(name) {
        Some((table, _)) => Ok((table.clone(), Some(name.to_string()))),
        None => Ok((catalog.table_named(name)?, None)),
    }
}

pub(super) fn rename_partition(catalog: &mut Catalog, table: RelationId, from: &str, to: &str) {
    let Some(own) = catalog.table_publishing.get_mut(&table) else { return };
    for member in own.members.iter_mut().filter(|member| member.partition.as_deref() == Some(from)) {
        member.partition = Some(to.to_owned());
    }
    if let Some(identity) = own.partition_identities.remove(from) {
        own.partition_identities.insert(to.to_owned(), identity);
    }
}

pub(super) fn rename_index(catalog: &mut Catalog, table: RelationId, from: &str, to: &str) {
    let Some(own) = catalog.table_publishing.get_mut(&table) else { return };
    for identity in own.partition_identities.values_mut().chain([&mut own.identity]) {
        if *identity == ReplicaIdentity::Index(from.to_owned()) {
            *identity = ReplicaIdentity::Index(to.to_owned());
        }
    }
}

/// Restores the invariants after any command, or rejects the command.
pub(super) fn normalize(catalog: &mut Catalog, previous: &Catalog) -> Result<()> {
    if catalog.publications.is_empty() && catalog.table_publishing.is_empty() {
        return Ok(());
    }
    remove_dropped_namespaces(catalog);
    let mut affected: BTreeSet<RelationId> = catalog.relations_changed_since(previous);
    affected.extend(catalog.unlogged.difference(&previous.unlogged));
    if previous.publications.keys().any(|id| !catalog.publications.contains_key(id)) {
        affected.extend(catalog.table_publishing.keys());
    }
    for id in affected {
        follow_repartition(catalog, previous, id)?;
        remove_dropped_parts(catalog, id);
        check_identity_not_null(catalog, previous, id)?;
        check_stays_published(catalog, previous, id)?;
    }
    Ok(())
}

fn remove_dropped_namespaces(catalog: &mut Catalog) {
    let Catalog { publications, databases, schemas, .. } = catalog;
    publications.retain(|_, publication| databases.contains_key(&publication.database));
    let outdated = publications.values().filter(|own| own.schemas.keys().any(|id| !schemas.contains_key(id)));
    for mut publication in outdated.map(|own| Publication::clone(own)).collect::<Vec<_>>() {
        publication.schemas.retain(|id, _| schemas.contains_key(id));
        publications.insert(publication.id, Arc::new(publication));
    }
}

/// Gives the partitions that a split or merge has created the identity FULL, if one that they replace had it. Rejects
/// replacing a partition that a publication names, because its rows would leave the publication.
fn follow_repartition(catalog: &mut Catalog, previous: &Catalog, id: RelationId) -> Result<()> {
    let Some(old) = previous.tables.get(&id) else { return Ok(()) };
    let (Some(table), Some(own)) = (catalog.tables.get(&id), catalog.table_publishing.get_mut(&id)) else {
        return Ok(());
    };
    let is_target = |fragment: &&Fragment| old.target_fragments().iter().any(|target| target.id == fragment.id);
    let created: Vec<&Fragment> = table.fragments.partitions().filter(is_target).collect();
    if created.is_empty() {
        return Ok(());
    }
    let is_replaced = |name: &str| table.fragments.position_of(name).is_none();
    if let Some(name) =
        own.members.iter().filter_map(|member| member.partition.as_deref()).find(|name| is_replaced(name))
    {
        return Err(Error::unsupported(format!("cannot replace partition \"{name}\" because a publication names it"))
            .hint("Publish its table instead."));
    }
    if own.partition_identities.iter().any(|(name, identity)| is_replaced(name) && *identity == ReplicaIdentity::Full) {
        own.partition_identities.extend(created.iter().map(|fragment| (fragment.name.clone(), ReplicaIdentity::Full)));
    }
    Ok(())
}

fn remove_dropped_parts(catalog: &mut Catalog, id: RelationId) {
    let Catalog { table_publishing, tables, publications, .. } = catalog;
    table_publishing.retain_entry(&id, |own| {
        let Some(table) = tables.get(&id) else { return false };
        let exists = |partition: &str| table.fragments.position_of(partition).is_some();
        own.members.retain(|member| {
            publications.contains_key(&member.publication) && member.partition.as_deref().is_none_or(exists)
        });
        own.partition_identities.retain(|name, identity| exists(name) && *identity != ReplicaIdentity::Default);
        *own != TablePublishing::default()
    });
}

/// Rejects DROP NOT NULL on a column of the index that is the replica identity of a table or partition.
fn check_identity_not_null(catalog: &Catalog, previous: &Catalog, id: RelationId) -> Result<()> {
    let (Some(table), Some(old)) = (catalog.tables.get(&id), previous.tables.get(&id)) else { return Ok(()) };
    let publishing = catalog.publishing();
    let indexes = publishing.identified_by_index(table).into_iter();
    let identity: Vec<ColumnId> =
        indexes.filter_map(|(relation, _)| publishing.identity_columns(table, relation)).flatten().collect();
    let was_not_null = |id: ColumnId| old.columns.iter().any(|column| column.id == id && column.not_null);
    match table.columns.iter().find(|own| !own.not_null && identity.contains(&own.id) && was_not_null(own.id)) {
        Some(column) => {
            let message = format!("column \"{}\" is in index used as replica identity", column.name);
            Err(Error::new(ErrorKind::InvalidTableDefinition, message))
        }
        None => Ok(()),
    }
}

fn check_stays_published(catalog: &Catalog, previous: &Catalog, id: RelationId) -> Result<()> {
    let (Some(table), Some(old)) = (catalog.tables.get(&id), previous.tables.get(&id)) else { return Ok(()) };
    if !previous.publishing().is_published(old) {
        return Ok(());
    }
    let name = &table.name;
    let is_member = !catalog.publishing().members(id).is_empty();
    let becomes_leaderless =
        table.target_layout().is_some_and(|layout| matches!(layout.replication, Replication::Leaderless(_)));
    match catalog.publishing().obstacle(table).or(becomes_leaderless.then_some(Obstacle::Leaderless)) {
        Some(Obstacle::Unlogged) if is_member => {
            let message = format!("cannot change table \"{name}\" to unlogged because it is part of a publication");
            Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .detail("Unlogged relations cannot be replicated."))
        }
        Some(obstacle) if obstacle.is_specific_to_atoll() => {
            Err(Error::unsupported(format!("cannot change the layout of table \"{name}\" because it is published"))
                .detail(obstacle.detail())
                .hint("Remove the table from its publications first."))
        }
        _ => Ok(()),
    }
}
