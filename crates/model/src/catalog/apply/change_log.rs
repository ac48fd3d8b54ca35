//! Turns the change log on and off, and allocates its outboxes and the table of the change stream.
//!
//! Invariants:
//! - While the log is on, every site that receives writes of a logged table or of the change stream has an outbox.
//! - An outbox remains until its site is dropped or the log is turned off, because it may hold changes of fragments
//!   that have moved away.
//! - The log keeps its ID and its outboxes as long as either the archive or the stream continues.

use super::remove;
use super::tables::create;
use crate::{
    CHANGE_STREAM_TABLE, Catalog, ChangeLog, FragmentId, NewColumn, NewTable, OnReplicaDown, RelationId, Result,
    SiteId, SqlType, StreamScope,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of replicas of the change stream in a cluster that does not replicate by default.
const STREAM_REPLICAS: usize = 3;

/// Makes the change log match the repositories, sites and tables.
pub(super) fn update(catalog: &mut Catalog) -> Result<()> {
    let repository = catalog.repositories.logged().filter(|_| !catalog.is_following()).map(|repository| repository.id);
    let mut log = match catalog.change_log.take().map(Arc::unwrap_or_clone) {
        Some(log) if !log.streamed.is_empty() && log.repository != repository => {
            let later_archive = if repository.is_some() { Some(RelationId(catalog.fresh_id()?)) } else { None };
            ChangeLog { repository, later_archive, parent: None, ..log }
        }
        Some(log) if !log.streamed.is_empty() => log,
        _ if repository.is_none() => return Ok(()),
        Some(log) if log.repository == repository => log,
        _ => ChangeLog::new(RelationId(catalog.fresh_id()?), repository),
    };
    log.outboxes.retain(|site, _| catalog.sites.contains_key(site));
    let logging = catalog.logging();
    let tables = catalog.tables.values().filter(|table| logging.is_logged(table)).chain(logging.stream());
    let written = tables.flat_map(|table| &table.fragments).flat_map(|fragment| fragment.written_replicas());
    let missing: BTreeSet<SiteId> = written.filter(|site| !log.outboxes.contains_key(site)).collect();
    for site in missing {
        log.outboxes.insert(site, FragmentId(catalog.fresh_id()?));
    }
    catalog.change_log = Some(Arc::new(log));
    Ok(())
}

pub(super) fn set_stream_scope(catalog: &mut Catalog, scope: &StreamScope) -> Result<()> {
    if scope.is_empty() {
        remove_stream(catalog);
        return Ok(());
    }
    if catalog.logging().stream().is_none() {
        create_stream_table(catalog)?;
    }
    let log = match catalog.change_log.take() {
        Some(log) => Arc::unwrap_or_clone(log),
        None => ChangeLog::new(RelationId(catalog.fresh_id()?), None),
    };
    catalog.change_log = Some(Arc::new(ChangeLog { streamed: scope.clone(), ..log }));
    Ok(())
}

/// Ends the change stream, and drops its table.
pub(super) fn remove_stream(catalog: &mut Catalog) {
    if let Some(table) = catalog.logging().stream().cloned() {
        remove::remove_table_entries(catalog, &table);
    }
    if let Some(log) = &mut catalog.change_log {
        Arc::make_mut(log).streamed.clear();
    }
}

fn create_stream_table(catalog: &mut Catalog) -> Result<()> {
    let numbers = ["lsn", "restart_lsn", "stamp_run", "stamp_time"];
    let mut columns = Vec::from(numbers.map(|name| NewColumn::required(name, SqlType::Int8)));
    columns.push(NewColumn::required("body", SqlType::Bytea));
    let mut table = NewTable::system_table(CHANGE_STREAM_TABLE.into(), columns, &["lsn"]);
    table.fragments = Some(1);
    let nodes: BTreeSet<_> = catalog.sites.embedded().iter().filter_map(|id| catalog.sites.get(id)?.node()).collect();
    if nodes.len() > 1 && !catalog.placement().places_on_default_groups(&table) {
        table.replicas = nodes.len().min(STREAM_REPLICAS) as u32;
        table.on_replica_down = OnReplicaDown::CatchUp;
    }
    create::create_table(catalog, &table)
}
