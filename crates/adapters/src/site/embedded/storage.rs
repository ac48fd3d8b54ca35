//! The store of a node's embedded sites, with the key spaces and codecs that are in use.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_model::derived_values::BindDerivation;
use atoll_model::{Error, ErrorKind, FragmentId, RelationId, Result, SiteId, Table};
use atoll_ports::site::FragmentStatistics;
use atoll_storage::rows::TableCodec;
use atoll_storage::segments::Segments;
use atoll_storage::vectors::VectorIndexes;
use atoll_storage::{Space, Store, Txn, TxnOptions};
use parking_lot::RwLock;

/// The key of the restore count in the node metadata.
pub(super) const RESTORE_COUNT_KEY: &[u8] = b"restore_count";

/// The key of `LeaderlessReplica::stale_mark` in the node metadata.
pub(super) const STALE_MARK_KEY: &[u8] = b"leaderless-stale-mark";

pub(super) struct SiteStorage {
    pub store: Arc<Store>,
    pub meta: Arc<Space>,
    pub segments: Segments,
    pub vectors: VectorIndexes,
    pub bind_derivation: BindDerivation,
    pub spaces: RwLock<BTreeMap<SiteId, Arc<Space>>>,
    /// The codec of the latest version seen of each table. There is one entry for each table, so the catalog bounds the
    /// size.
    pub codecs: RwLock<BTreeMap<RelationId, Arc<TableCodec>>>,
}

impl SiteStorage {
    pub(super) fn space(&self, id: SiteId) -> Result<Arc<Space>> {
        if let Some(space) = self.spaces.read().get(&id) {
            return Ok(space.clone());
        }
        let space = self.store.space(&id.to_string())?;
        self.spaces.write().insert(id, space.clone());
        Ok(space)
    }

    pub(super) fn statistics(&self, site: SiteId, fragment: FragmentId) -> FragmentStatistics {
        // Report empty statistics if the key space cannot be opened. Reading from the site will report the error.
        let Ok(space) = self.space(site) else { return FragmentStatistics::default() };
        let size = self.store.fragment_size(&space, fragment.0);
        FragmentStatistics { rows: size.rows, bytes: size.bytes, change_version: size.last_commit }
    }

    pub(super) fn codec(&self, table: &Arc<Table>) -> Result<Arc<TableCodec>> {
        if let Some(codec) = self.codecs.read().get(&table.id)
            && Arc::ptr_eq(codec.table(), table)
        {
            return Ok(codec.clone());
        }
        let codec = Arc::new(TableCodec::deriving(table.clone(), self.bind_derivation)?);
        self.codecs.write().insert(table.id, codec.clone());
        Ok(codec)
    }

    /// Returns the restore count, or `None` if the store's members were never marked stale.
    pub(super) fn restore_count(&self, txn: &Txn) -> Result<Option<i64>> {
        let Some(stored) = txn.get(&self.meta, RESTORE_COUNT_KEY)? else { return Ok(None) };
        let bytes = <[u8; 8]>::try_from(stored.payload())
            .map_err(|_| Error::new(ErrorKind::DataCorrupted, "stored restore count is corrupted"))?;
        Ok(Some(i64::from_le_bytes(bytes)))
    }
}

/// Returns the stored stale mark: the timestamp at which the leaderless replicas were last marked stale, or 0 if they
/// never were.
pub(super) fn stored_stale_mark(store: &Store, meta: &Space) -> Result<u64> {
    let txn = store.begin(TxnOptions { read_only: true, ..TxnOptions::default() });
    let Some(stored) = txn.get(meta, STALE_MARK_KEY)? else { return Ok(0) };
    let corrupted = |_| {
        Error::new(
            ErrorKind::DataCorrupted,
            "stored timestamp at which the leaderless replicas were marked stale is corrupted",
        )
    };
    <[u8; 8]>::try_from(stored.payload()).map(u64::from_be_bytes).map_err(corrupted)
}
