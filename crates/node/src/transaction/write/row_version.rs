//! The `xmin` of the rows that a transaction writes, which is the low half of its ID.
//!
//! A transaction that can get no ID has a *local* version, as do the rows that precede a table's first use of `xmin`.
//! Each process counts those from a random start, so they need no coordination and no storage.
//!
//! Invariant: a local version is below all reserved IDs, and is none of the IDs that PostgreSQL reserves.

use crate::shared::transaction_status::FIRST_ID;
use atoll_model::{Table, Value};
use atoll_ports::site::RowChange;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};

const FIRST_VERSION: u32 = 3;
const VERSIONS: u32 = FIRST_ID as u32 - FIRST_VERSION;

static COUNTER: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random::<u32>().into()));

/// A transaction's version. It is local unless it was set before its first use.
#[derive(Default)]
pub(in crate::transaction) struct RowVersion(OnceLock<u32>);

impl RowVersion {
    /// Sets the version, unless it has been used.
    pub(in crate::transaction) fn set(&self, version: u32) {
        self.0.get_or_init(|| version);
    }

    pub(in crate::transaction) fn get(&self) -> u32 {
        *self.0.get_or_init(|| FIRST_VERSION + (COUNTER.fetch_add(1, Ordering::Relaxed) % u64::from(VERSIONS)) as u32)
    }

    /// Stores the version in the new rows, if the table has versions. A restored row keeps its own.
    pub(super) fn stamp<'a>(&self, table: &Table, changes: impl IntoIterator<Item = &'a mut RowChange>) {
        let Some(position) = table.row_version_position() else { return };
        for change in changes {
            match change {
                RowChange::Insert(new) if !new[position].is_null() => {}
                RowChange::Insert(new) | RowChange::Update { new, .. } => {
                    new[position] = Value::Int8(self.get().into())
                }
                RowChange::Delete(_) => {}
            }
        }
    }
}
