//! What the commands and the job of a subscription share: its connection string, and the rules for its tables.
//!
//! Invariant: the connection string is only in the cluster's job store, which SQL and backups cannot read. A restored
//! cluster therefore cannot take changes from the slot of the original one.

use crate::shared::EngineShared;
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Fragmentation, NamedObject, RelationName, Result, Table};
use atoll_ports::publisher::Publisher;
use atoll_query::subscriptions::Subscription;
use std::sync::Arc;

fn key(slot: &str) -> String {
    format!("subscription/{slot}")
}

/// Stores or removes the connection string for a slot.
pub(crate) async fn store_connection(engine: &EngineShared, slot: &str, connection: Option<&str>) -> Result<()> {
    let value = connection.map(|text| text.as_bytes().to_vec());
    engine.cluster.job_store().put(&key(slot), value).await
}

/// Connects with the given connection string.
pub(crate) async fn connect_to(engine: &EngineShared, connection: &str) -> Result<Box<dyn Publisher>> {
    let connecting = engine.external.services()?.publisher(connection);
    connecting.await
}

/// Connects to the publisher of a subscription.
pub(crate) async fn connect(engine: &EngineShared, subscription: &Subscription) -> Result<Box<dyn Publisher>> {
    let stored = engine.cluster.job_store().get(&key(slot_of(subscription)?)).await?;
    let Some(connection) = stored.and_then(|bytes| String::from_utf8(bytes).ok()) else {
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, "subscription has no connection string")
            .hint("Backups do not contain it. Use ALTER SUBSCRIPTION ... CONNECTION."));
    };
    connect_to(engine, &connection).await
}

/// Returns the name of a subscription's slot.
pub(crate) fn slot_of(subscription: &Subscription) -> Result<&str> {
    subscription.slot.as_deref().ok_or_else(|| {
        Error::new(ErrorKind::NotInPrerequisiteState, "subscription has no replication slot")
            .hint("Drop the subscription.")
    })
}

/// Returns the table that receives a published table, and true if the name is that of one of its partitions.
///
/// # Errors
/// If there is no such table, or if it cannot store the published `columns`.
pub(crate) fn target(
    catalog: &Catalog,
    database: DatabaseId,
    schema: &str,
    name: &str,
    columns: &[String],
) -> Result<(Arc<Table>, bool)> {
    let error = |kind: ErrorKind, problem: &str| {
        Error::new(kind, format!("logical replication target relation \"{schema}.{name}\" {problem}"))
    };
    let relation = catalog.schemas().named(database, schema).map(|schema| RelationName::new(schema.id, name));
    let relation = relation.filter(|relation| relation.system_name().is_none());
    let (id, is_partition) = match relation.and_then(|relation| catalog.names().get(&relation).copied()) {
        Some(NamedObject::Table(id)) => (id, false),
        Some(NamedObject::Fragment(id)) => (id, true),
        Some(_) => return Err(error(ErrorKind::WrongObjectType, "is not a table")),
        None => return Err(error(ErrorKind::UndefinedTable, "does not exist")),
    };
    let is_plain = !catalog.materialized().contains_key(&id) && !catalog.topics().contains_key(&id);
    let table = catalog.tables().get(&id).filter(|_| is_plain);
    let table = table.ok_or_else(|| error(ErrorKind::WrongObjectType, "is not a table"))?;
    // Its writes would not commit atomically with the subscription's progress.
    if table.leaderless().is_some() {
        return Err(error(ErrorKind::NotSupported, "is leaderless"));
    }
    // Tables are copied and changed independently, so a row may arrive before its parent.
    if matches!(table.fragmentation, Fragmentation::Derived { .. }) {
        return Err(error(ErrorKind::NotSupported, "is colocated with another table")
            .hint("Colocate the table after the subscription has ended."));
    }
    if columns.is_empty() {
        return Err(error(ErrorKind::NotSupported, "has no replicated columns"));
    }
    for published in columns {
        let problem = match table.columns.iter().find(|column| !column.hidden && column.name == *published) {
            None => "is missing replicated column",
            Some(column) if column.expression.is_some() => "has incompatible generated column",
            Some(_) => continue,
        };
        return Err(error(ErrorKind::NotInPrerequisiteState, &format!("{problem}: \"{published}\"")));
    }
    Ok((table.clone(), is_partition))
}
