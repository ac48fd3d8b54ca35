//! Passes an exported snapshot to a transaction on any node.
//!
//! Invariant: the exporter is open during the import, so the snapshot's replicas and row versions are still stored.

use crate::cluster::term::NodeRequest;
use crate::concurrency::snapshot_registry::{ExportedSnapshot, Origin, Snapshot, TablePart};
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use atoll_model::{CATALOG_FORMAT, CatalogVersion, CommitTime, Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::SnapshotId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for the response of the exporter's node, which may contain a whole catalog.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An exported snapshot, as one node sends it to another.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMessage {
    at: CommitTime,
    last_incarnation: u32,
    /// Present for AS OF SYSTEM TIME. The stored times may no longer include the tables of `catalog`.
    definition_times: Option<Vec<((RelationId, TablePart), CommitTime)>>,
    /// `None` for the catalog that the recipient has.
    catalog: Option<Vec<u8>>,
    /// `None` if it equals `catalog`.
    later_catalog: Option<Vec<u8>>,
}

/// Returns a local transaction's exported snapshot, for a node that has the catalog `known`.
pub(crate) fn respond(
    node: &NodeContext,
    transaction: u64,
    number: u32,
    known: CatalogVersion,
) -> Result<Option<SnapshotMessage>> {
    let exported = node.active.get(transaction).and_then(|txn| txn.exported_snapshot(number));
    let Some(ExportedSnapshot { snapshot, catalog }) = exported else { return Ok(None) };
    let encode = |own: &IndexedCatalog, known: CatalogVersion| {
        (own.version() != known).then(|| persist::encode(own.written_format(), &*own.catalog)).transpose()
    };
    Ok(Some(SnapshotMessage {
        at: snapshot.at,
        last_incarnation: snapshot.last_incarnation,
        definition_times: match &snapshot.origin {
            Origin::Past(times) => Some(times.iter().map(|(part, since)| (*part, *since)).collect()),
            _ => None,
        },
        catalog: encode(&catalog, known)?,
        later_catalog: encode(&snapshot.later_catalog, catalog.version())?,
    }))
}

/// Returns an exported snapshot and its catalog.
///
/// # Errors
/// `InvalidParameterValue` if the exporter has ended.
pub(crate) async fn import(node: &NodeContext, id: SnapshotId) -> Result<(Snapshot, Arc<IndexedCatalog>)> {
    let latest = node.catalog.current.load_full();
    let Some(message) = fetch(node, id, latest.version()).await? else {
        return Err(Error::new(ErrorKind::InvalidParameterValue, format!("invalid snapshot identifier: \"{id}\"")));
    };
    let catalog = decode(message.catalog, &latest)?;
    let later_catalog = decode(message.later_catalog, &catalog)?;
    let origin =
        message.definition_times.map_or(Origin::Imported, |times| Origin::Past(Arc::new(times.into_iter().collect())));
    Ok((Snapshot::new(message.at, later_catalog, message.last_incarnation, origin), catalog))
}

async fn fetch(node: &NodeContext, id: SnapshotId, known: CatalogVersion) -> Result<Option<SnapshotMessage>> {
    let SnapshotId { incarnation, transaction, number } = id;
    if incarnation == node.coordinator.me().number {
        return respond(node, transaction, number, known);
    }
    let Some(term) = &node.role.term else { return Ok(None) };
    let Some(peer) = term.other_members().into_iter().find(|peer| peer.number == incarnation) else { return Ok(None) };
    let request = NodeRequest::ExportedSnapshot { transaction, number, known };
    let message: Option<SnapshotMessage> = term.call_with_timeout(peer.node, &request, TIMEOUT).await?;
    // A later incarnation of the node reuses the IDs of transactions.
    Ok(message.filter(|_| term.includes(peer)))
}

fn decode(encoded: Option<Vec<u8>>, known: &Arc<IndexedCatalog>) -> Result<Arc<IndexedCatalog>> {
    let Some(encoded) = encoded else { return Ok(known.clone()) };
    Ok(IndexedCatalog::updated_from(known, persist::decode("catalog", CATALOG_FORMAT, &encoded)?))
}
