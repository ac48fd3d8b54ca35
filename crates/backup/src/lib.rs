//! Backups, restores, the change log and changefeeds, and the repository that stores them.
//!
//! | Object | Content |
//! |---|---|
//! | `claims/…` | A [`Claim`], which identifies the repository and its writer |
//! | `backups/ID` | A [`BackupSummary`]. Writing it publishes the backup |
//! | `data/CLUSTER/ID_SHA256` | A [`Chunk`] of rows or a [`Manifest`], first written by the backup `ID` |
//! | `blobs/CLUSTER/OBJECT` | The content of a blob |
//! | `log/STAMP/…` | The change [`log`] that was turned on at this stamp |
//! | `forks/…` | A [`log::Fork`], where a promoted standby has continued a log |
//! | `leases/…`, `handovers/…`, `standbys/…` | What primaries and [`standbys`] tell each other |
//!
//! An encrypted repository has the same objects below `encrypted/`.
//!
//! Invariant: the content of an object never changes, and every byte that is read is covered by a checksum.

pub mod blobs;
mod chunk;
mod claims;
mod create;
mod delta;
mod encryption;
pub mod envelope;
pub mod feed;
mod inventory;
mod job;
mod keys;
mod listing;
pub mod log;
mod manifest;
pub mod reconcile;
pub mod replay;
pub mod restore;
mod retention;
pub mod standbys;
mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod values;
mod verify;

pub use blobs::BlobStores;
pub use claims::{Claim, Claims, Standing, claim_for_promotion, next_generation};
pub use create::{BackupOptions, create_backup, last_attempt, next_backup_id};
pub use job::{Progress, ProgressReport, blocking};
pub use keys::KeyFile;
pub use listing::{ListedBackup, list_backups};
pub use manifest::{BackupSummary, Chunk, Manifest, ObjectRef, sha256};
pub use retention::apply_retention;
pub use store::RepositoryStore;
pub use verify::{Verified, backups_to_verify, verify_backups};

#[cfg(test)]
use atoll_defects as _;
