//! Remembers that a store is damaged, so that its node can avoid the store and replace it.
//!
//! Invariant: the damage is recorded before the read that has met it returns.
//! Test: `failed_read_marks_the_store_as_damaged`.

use atoll_model::{Error, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// The first damage that was found in a store.
#[derive(Default)]
pub(crate) struct Damage {
    first: watch::Sender<Option<Error>>,
    /// True if other nodes may have the store's data.
    pub(super) is_replicated: AtomicBool,
}

impl Damage {
    /// See [`Store::report_damage`](super::Store::report_damage).
    #[cold]
    pub(crate) fn report(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::DataCorrupted {
            return error;
        }
        self.first.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert_with(|| error.clone());
            is_first
        });
        if !self.is_replicated.load(Ordering::Relaxed) {
            return error;
        }
        Error::new(ErrorKind::StoreDamaged, error.message().to_owned()).hint(
            "If no other replica has these rows, restore the table from a backup or drop it. The node rebuilds itself \
once other nodes have all of its data.",
        )
    }

    pub(super) fn first(&self) -> Option<Error> {
        self.first.borrow().clone()
    }

    pub(super) async fn wait(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.first.subscribe().wait_for(Option::is_some).await;
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::error::lsm_error;
    use crate::kv::{Store, StoreOptions};
    use atoll_model::ErrorKind;
    use std::io;

    #[tokio::test]
    async fn failed_read_marks_the_store_as_damaged() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions::default())?;
        let space = store.space("s")?;
        let full = fjall::Error::Io(io::ErrorKind::StorageFull.into());
        assert_eq!(space.read_error(&full).kind(), ErrorKind::DiskFull);
        assert!(store.damage().is_none());

        let damaged = fjall::Error::Storage(fjall::LsmError::InvalidTrailer);
        let first = space.read_error(&damaged);
        assert_eq!(first.kind(), ErrorKind::DataCorrupted);
        store.wait_for_damage().await;

        store.set_replicated();
        assert_eq!(store.report_damage(lsm_error("opening", dir.path(), &damaged)).kind(), ErrorKind::StoreDamaged);
        assert_eq!(store.damage().map(|error| error.to_string()), Some(first.to_string()));
        Ok(())
    }
}
