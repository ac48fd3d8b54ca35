//! Runs openraft's storage test suite against the log and the state machine.

use super::disk::Disk;
use super::entry::{StorageError, Types};
use super::log::{ArrivalTimes, Log, StoredIndex, to_storage_error};
use super::replica::Replica;
use atoll_model::Result;
use atoll_storage::{Store, StoreOptions};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{ErrorSubject, ErrorVerb};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Provides two stores, which is the most that a test needs at once. They are emptied and reused, which is faster than
/// creating new ones.
struct Builder {
    stores: [Arc<Store>; 2],
    built: AtomicUsize,
}

impl StoreBuilder<Types, Log, Replica> for Builder {
    async fn build(&self) -> Result<((), Log, Replica), StorageError> {
        let store = &self.stores[self.built.fetch_add(1, Ordering::Relaxed) % 2];
        let built = async {
            for space in [super::log::SPACE, super::replica::SPACE] {
                store.purge(&store.space(space)?, b"", 0).await?;
            }
            let disk = Disk::new(store.clone());
            Ok(((), Log::open(disk.clone())?, Replica::open(disk, ArrivalTimes::default(), StoredIndex::default())?))
        };
        built.await.map_err(to_storage_error(ErrorSubject::Store, ErrorVerb::Read))
    }
}

#[test]
fn passes_openraft_storage_suite() -> Result<(), Box<dyn std::error::Error>> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let open = |dir: &tempfile::TempDir| Store::open(dir.path(), StoreOptions::default()).map(Arc::new);
    let stores = [open(&dirs[0])?, open(&dirs[1])?];
    Ok(Suite::test_all(Builder { stores, built: AtomicUsize::new(0) })?)
}
