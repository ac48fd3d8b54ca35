//! The files with which a node heals itself. All are inside the data directory, which may be a mount point.
//!
//! | Name | Contents |
//! |---|---|
//! | `IDENTITY`, `IDENTITY2` | Two copies of the node, its cluster and the addresses of the members |
//! | `DAMAGED` | The damage of the current store, and what the next start does about it |
//! | `SITES_LOST` | Empty. A repair has discarded data of the sites, and the store does not record that yet |
//! | `damaged.partial` | The old store while it is being moved. Creating this directory decides the reset |
//! | `damaged` | The old store, until the node is rebuilt |
//!
//! Invariant: after a crash at any step, [`DataDirectory::finish_moving`] leaves the whole store in one place.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use atoll_adapters::site::embedded::{DiscardedPart, discard_damaged_parts};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_peers::marks::FormerCluster;
use atoll_peers::resets::NodeIdentity;
use atoll_ports::group::MemberId;
use atoll_ports::task::join_error;
use serde::{Deserialize, Serialize};

/// A node needs its identity when its disk has damaged the store, so one file would not be enough.
const IDENTITIES: [&str; 2] = ["IDENTITY", "IDENTITY2"];
const MARKER: &str = "DAMAGED";
const SITES_LOST: &str = "SITES_LOST";
const PARTIAL: &str = "damaged.partial";
const OLD_STORE: &str = "damaged";

/// What the next start does about a damaged store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Plan {
    /// Use the store until the cluster could do without it.
    Serve,
    /// The same, but the cluster has just refused a reset, so wait before stopping again.
    Postpone,
    /// Ask for a reset, and use the store if the cluster refuses.
    Leave,
    /// Wait for a reset, because the node cannot start with the store.
    Abandon,
}

/// The contents of the file `DAMAGED`.
#[derive(Serialize, Deserialize)]
pub(super) struct Marker {
    error: String,
    pub(super) plan: Plan,
}

impl Marker {
    pub(super) fn damage(&self) -> Error {
        Error::new(ErrorKind::DataCorrupted, self.error.clone())
    }
}

/// The data directory of a cluster node. Its methods block the calling thread.
#[derive(Clone)]
pub(in crate::cluster) struct DataDirectory(PathBuf);

/// Returns true if an entry of the data directory is part of the store. Blobs and the operator's files are not.
fn belongs_to_store(name: &str) -> bool {
    matches!(name, "FORMAT" | "lsm" | "segments" | MARKER | SITES_LOST | atoll_storage::log::DIRECTORY)
        || name == atoll_storage::vectors::DIRECTORY
        || name == atoll_storage::kv::PREPARED_DIRECTORY
        || name.starts_with("INVENTORY")
        || name.trim_end_matches(".new").ends_with(".end")
}

impl DataDirectory {
    pub(in crate::cluster) fn new(path: &Path) -> DataDirectory {
        DataDirectory(path.to_owned())
    }

    /// Runs a method on a thread that may block.
    pub(in crate::cluster) async fn run(
        &self,
        work: impl FnOnce(&DataDirectory) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let directory = self.clone();
        let task = tokio::task::spawn_blocking(move || work(&directory));
        task.await.map_err(join_error)?
    }

    /// Takes the store's lock. Returns `None` if another process has it or the directory does not exist.
    pub(super) fn lock(&self) -> Option<File> {
        let file = File::options().append(true).create(true).open(self.0.join("LOCK")).ok()?;
        file.try_lock().ok().map(|()| file)
    }

    /// Returns the cluster in which this directory has served as node `me`.
    pub(in crate::cluster) fn cluster(&self, me: NodeId) -> Option<FormerCluster> {
        let identity = IDENTITIES.iter().find_map(|name| NodeIdentity::decode(&fs::read(self.0.join(name)).ok()?))?;
        (identity.node == me).then_some(identity.cluster)
    }

    pub(super) fn write_identity(&self, identity: &NodeIdentity) -> Result<()> {
        let contents = identity.encode()?;
        IDENTITIES.iter().try_for_each(|name| self.replace(name, &contents))
    }

    /// Returns the record of the current store's damage. A record that is itself damaged still counts.
    pub(super) fn marker(&self) -> Option<Marker> {
        let path = self.0.join(MARKER);
        let unreadable = |_| Marker { error: format!("{} is damaged", path.display()), plan: Plan::Serve };
        Some(serde_json::from_slice(&fs::read(&path).ok()?).unwrap_or_else(unreadable))
    }

    pub(super) fn write_marker(&self, damage: &Error, plan: Plan) -> Result<()> {
        let marker = serde_json::to_vec(&Marker { error: damage.message().to_owned(), plan });
        self.replace(MARKER, &marker.map_err(|error| Error::internal(error.to_string()))?)
    }

    /// Atomically and durably gives a file these contents.
    fn replace(&self, name: &str, contents: &[u8]) -> Result<()> {
        let path = self.0.join(name);
        if fs::read(&path).is_ok_and(|current| current == contents) {
            return Ok(());
        }
        let temporary = path.with_extension("new");
        let write = || {
            let mut file = File::create(&temporary)?;
            file.write_all(contents)?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            sync(&self.0)
        };
        write().map_err(|error| file_error("write", &path, &error))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        match fs::remove_file(&path).and_then(|()| sync(&self.0)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("delete", &path, &error)),
            _ => Ok(()),
        }
    }

    /// Repairs the store by discarding only the damaged members of replica groups, or the damaged sites. The caller
    /// must hold the lock. After an error, the store must be set aside.
    pub(super) fn discard_parts(&self, damage: &Error) -> Result<()> {
        let record_loss = || self.replace(SITES_LOST, &[]);
        for part in discard_damaged_parts(&self.0, &|file| damage.message().contains(file), &record_loss)? {
            match part {
                DiscardedPart::Member(MemberId { group, site }) => {
                    tracing::warn!(%group, %site, "discarded a damaged member; keeping the others");
                }
                DiscardedPart::Site(site) => tracing::warn!(%site, "emptied a damaged site; keeping the other data"),
            }
        }
        self.remove(MARKER)
    }

    /// Returns true if a repair has discarded data on which the catalog may rely.
    pub(in crate::cluster) fn has_lost_sites(&self) -> Result<bool> {
        let path = self.0.join(SITES_LOST);
        path.try_exists().map_err(|error| file_error("find", &path, &error))
    }

    /// Call it once the store itself records that the loss must be reported.
    pub(in crate::cluster) fn forget_lost_sites(&self) -> Result<()> {
        self.remove(SITES_LOST)
    }

    pub(super) fn old_store(&self) -> PathBuf {
        self.0.join(OLD_STORE)
    }

    /// Moves the store to [`DataDirectory::old_store`]. The caller must hold the lock.
    pub(super) fn set_store_aside(&self) -> Result<()> {
        let partial = self.0.join(PARTIAL);
        fs::create_dir(&partial)
            .and_then(|()| sync(&self.0))
            .map_err(|error| file_error("create", &partial, &error))?;
        self.finish_moving()
    }

    /// Returns true if the move of the store was interrupted.
    pub(super) fn is_moving(&self) -> bool {
        self.0.join(PARTIAL).exists()
    }

    /// Completes [`DataDirectory::set_store_aside`]. The caller must hold the lock.
    pub(super) fn finish_moving(&self) -> Result<()> {
        // The permission for this reset has shown that nothing depends on the store of an earlier one.
        self.delete_old_store()?;
        let partial = self.0.join(PARTIAL);
        let move_all = || {
            for entry in fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()? {
                if entry.file_name().to_str().is_some_and(belongs_to_store) {
                    fs::rename(entry.path(), partial.join(entry.file_name()))?;
                }
            }
            sync(&partial)?;
            sync(&self.0)?;
            fs::rename(&partial, self.old_store())?;
            sync(&self.0)
        };
        move_all().map_err(|error| file_error("move the damaged store to", &partial, &error))
    }

    pub(super) fn delete_old_store(&self) -> Result<()> {
        match fs::remove_dir_all(self.old_store()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(file_error("delete", &self.old_store(), &error))
            }
            _ => Ok(()),
        }
    }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn file_error(action: &str, path: &Path, error: &io::Error) -> Error {
    Error::new(ErrorKind::Io, format!("could not {action} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_storage::{Store, StoreOptions};
    use std::collections::BTreeSet;

    type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

    fn names(directory: &Path) -> TestResult<BTreeSet<String>> {
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    #[test]
    fn interrupted_move_is_completed_and_spares_other_files() -> TestResult {
        let kept = ["IDENTITY", "LOCK", "blobs", "damaged", "lost+found"].map(str::to_owned);
        for moved in 0..6 {
            let root = tempfile::tempdir()?;
            let directory = DataDirectory::new(root.path());
            drop(Store::open(root.path(), StoreOptions::default())?);
            directory.write_marker(&Error::internal("bad block"), Plan::Leave)?;
            let mut store = names(root.path())?;
            store.remove("LOCK");
            for name in ["IDENTITY", "blobs", "lost+found", "damaged/earlier", PARTIAL] {
                fs::create_dir_all(root.path().join(name))?;
            }
            for name in store.iter().take(moved) {
                fs::rename(root.path().join(name), root.path().join(PARTIAL).join(name))?;
            }

            assert!(directory.is_moving());
            directory.finish_moving()?;
            assert_eq!(names(root.path())?, BTreeSet::from(kept.clone()));
            assert_eq!(names(&directory.old_store())?, store);
            assert!(directory.marker().is_none());
        }
        Ok(())
    }
}
