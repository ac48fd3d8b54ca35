//! Small named records that this crate stores in the node's own store. Each is replaced as a whole.
//!
//! Invariant: the value is durable when [`Records::write`] returns.

use crate::wire;
use atoll_model::{Error, ErrorKind, Result};
use atoll_storage::{Space, Store, TxnOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// The name of the key space. It cannot collide with those of sites, which are numbers.
const SPACE: &str = "peers";

/// A handle to the records.
pub(crate) struct Records {
    pub(crate) store: Arc<Store>,
    space: Arc<Space>,
    is_periodic: bool,
}

impl Records {
    /// Opens the key space.
    ///
    /// # Errors
    /// Returns the store's errors.
    pub(crate) fn open(store: &Arc<Store>) -> Result<Records> {
        Ok(Records { store: store.clone(), space: store.space(SPACE)?, is_periodic: false })
    }

    /// Returns a handle whose writes do not count as [activity](crate::activity).
    pub(crate) fn periodic(self) -> Records {
        Records { is_periodic: true, ..self }
    }

    /// Reads the record `name`, if it exists.
    ///
    /// # Errors
    /// Returns `DataCorrupted` if this version cannot decode it. Also fails if the store cannot be read.
    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let stored = self.store.begin(TxnOptions::default()).get(&self.space, name.as_bytes())?;
        let value = stored.map(|stored| wire::decode(stored.payload())).transpose();
        value.map_err(|error| {
            Error::new(ErrorKind::DataCorrupted, format!("could not read record \"{name}\" of this node"))
                .detail(error.message())
                .hint("Start the version of Atoll that wrote it.")
        })
    }

    /// Replaces the record `name`. The caller must prevent concurrent writes.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub(crate) async fn write(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        txn.put(&self.space, name.as_bytes(), &wire::encode(value)?)?;
        txn.use_reserve();
        if self.is_periodic {
            txn.mark_periodic();
        }
        txn.commit().await?;
        Ok(())
    }
}
