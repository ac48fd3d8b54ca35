//! CREATE, ALTER and DROP CHANGEFEED.
//!
//! Invariant: while a changefeed exists, the change log is on, its tables exist and are logged, and its topic has the
//! columns of an event. No command ends a changefeed implicitly, because its readers would not notice.

use crate::catalog::apply::remove;
use crate::catalog::apply::tables::create;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, Changefeed, ChangefeedChange, Error, ErrorKind, NewColumn, NewFragmentation, NewTable, RelationId,
    RelationName, Result, SYSTEM_SCHEMA, SqlType, Table, Topics,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of changefeeds. Each reads the log in its own task.
const MAX_CHANGEFEEDS: usize = 64;

/// Maximum length of a name. The names that are derived from it must be valid identifiers.
const MAX_NAME_BYTES: usize = 40;

/// Removes all changefeeds and their progress tables.
pub(crate) fn remove_changefeeds(catalog: &mut Catalog) {
    while let Some(id) = catalog.changefeeds.keys().next().copied() {
        remove(catalog, id);
    }
}

pub(crate) fn apply(catalog: &mut Catalog, name: &str, change: &ChangefeedChange) -> Result<()> {
    let feed = match change {
        ChangefeedChange::Create { tables, topic, tombstones } => {
            let tables = table_ids(catalog, tables)?;
            let topic = catalog.table_named(topic)?;
            let id = create_progress_table(catalog, name, &topic)?;
            Changefeed { id, name: name.into(), tables, topic: topic.id, tombstones: *tombstones }
        }
        ChangefeedChange::SetTables(tables) => {
            Changefeed { tables: table_ids(catalog, tables)?, ..Changefeed::clone(catalog.changefeeds.require(name)?) }
        }
        ChangefeedChange::Drop => {
            let id = catalog.changefeeds.require(name)?.id;
            remove::drop_dependents(catalog, &format!("changefeed {name}"), id, false)?;
            remove(catalog, id);
            return Ok(());
        }
    };
    if feed.tombstones && (feed.tables.len() > 1 || catalog.topics.broker_topic(feed.topic).is_none()) {
        let message = "option \"tombstones\" requires a single table and a Kafka topic";
        return Err(Error::new(ErrorKind::InvalidParameterValue, message));
    }
    catalog.changefeeds.insert(feed.id, Arc::new(feed));
    Ok(())
}

fn table_ids(catalog: &Catalog, names: &[RelationName]) -> Result<Vec<RelationId>> {
    let ids = names.iter().map(|name| Ok(catalog.table_named(name)?.id)).collect::<Result<BTreeSet<_>>>()?;
    Ok(ids.into_iter().collect())
}

/// Creates the table on the sites of the topic's first fragment, so that it survives the same failures.
fn create_progress_table(catalog: &mut Catalog, name: &str, topic: &Table) -> Result<RelationId> {
    names::check(name)?;
    if name.len() > MAX_NAME_BYTES {
        let message = format!("changefeed name cannot be longer than {MAX_NAME_BYTES} bytes");
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    if catalog.changefeeds.require(name).is_ok() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("changefeed \"{name}\" already exists")));
    }
    limits::check("changefeeds", catalog.changefeeds.len(), MAX_CHANGEFEEDS)?;
    let name = RelationName::public(&format!("{SYSTEM_SCHEMA}feed_{name}"));
    let columns = vec![NewColumn::required("id", SqlType::Int4), NewColumn::required("progress", SqlType::Text)];
    let sites = topic.fragments.first().into_iter().flat_map(|fragment| &fragment.replicas);
    let table = NewTable {
        fragmentation: NewFragmentation::Replicated,
        sites: sites.map(|site| catalog.sites.name_of(*site)).collect(),
        on_replica_down: topic.on_replica_down,
        ..NewTable::system_table(name.clone(), columns, &["id"])
    };
    create::create_table(catalog, &table)?;
    Ok(catalog.table_named(&name)?.id)
}

fn remove(catalog: &mut Catalog, id: RelationId) {
    catalog.changefeeds.remove(&id);
    if let Some(table) = catalog.tables.get(&id).cloned() {
        remove::remove_table_entries(catalog, &table);
    }
}

/// Checks the invariant of this module after any command.
pub(crate) fn check(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for feed in catalog.changefeeds.values() {
        let table = |id: &RelationId| {
            catalog.tables.get(id).ok_or_else(|| {
                let table = before.tables.get(id).map_or("", |table| table.name.as_str());
                let message = format!("cannot drop \"{table}\" because changefeed \"{}\" depends on it", feed.name);
                Error::new(ErrorKind::DependentObjects, message)
                    .hint("Drop the changefeed, or change its tables with ALTER CHANGEFEED ... FOR.")
            })
        };
        // The catalog of a backup has no repositories, and a restore applies commands to it.
        let is_from_backup = before.repositories.logged().is_none() && before.changefeeds.contains_key(&feed.id);
        if catalog.repositories.logged().is_none() && !is_from_backup {
            let message = format!("changefeed \"{}\" needs the change log", feed.name);
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                .hint("A repository must have the option log 'on' for as long as there are changefeeds."));
        }
        check_topic(&catalog.topics, feed, table(&feed.topic)?)?;
        feed.tables.iter().try_for_each(|id| check_table(catalog, feed, table(id)?))?;
    }
    Ok(())
}

fn check_topic(topics: &Topics, feed: &Changefeed, topic: &Table) -> Result<()> {
    let failure = |kind| Error::new(kind, format!("changefeed \"{}\" cannot write to \"{}\"", feed.name, topic.name));
    if !topics.contains_key(&topic.id) || topic.leaderless().is_some() {
        return Err(failure(ErrorKind::WrongObjectType).detail("The target must be a topic that is not leaderless."));
    }
    for (name, ty) in Changefeed::TOPIC_COLUMNS {
        if topic.position_of(name).is_none_or(|position| topic.columns[position].ty.pg_oid() != ty.pg_oid()) {
            let detail = format!("The topic must have a column \"{name}\" of type {ty}.");
            return Err(failure(ErrorKind::DatatypeMismatch).detail(detail));
        }
    }
    Ok(())
}

fn check_table(catalog: &Catalog, feed: &Changefeed, table: &Table) -> Result<()> {
    let detail = if table.name.system_name().is_some() || !catalog.logging().is_logged(table) {
        "System tables, temporary tables, leaderless tables and Kafka topics have no change events."
    } else if catalog.changefeeds.values().any(|other| other.topic == table.id) {
        "It is the topic of a changefeed."
    } else {
        return Ok(());
    };
    Err(Error::unsupported(format!("changefeed \"{}\" cannot publish \"{}\"", feed.name, table.name)).detail(detail))
}
