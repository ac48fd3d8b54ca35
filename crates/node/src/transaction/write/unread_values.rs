//! Completes rows whose large values were [not read](atoll_model::UnreadValue), if a write has to copy them.
//!
//! A statement reads whole rows if its plan expects that. This is the fallback for a plan that has become outdated.
//!
//! Invariant: an unread value is written only to the replicas that already store it under the same key, and to an
//! archive that has it in an earlier row of that key. Checked in `check_stay_in_place`.
//! Test: `log_omits_unchanged_values_until_a_changefeed_needs_them`.

use super::Writer;
use crate::transaction::capture::Audience;
use crate::transaction::placement::PlacedChange;
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Table, Value, costly_invariant};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use std::sync::Arc;

/// The size of the values that one write may read.
const MAX_MISSING_BYTES: u64 = 1 << 30;

impl Writer<'_> {
    /// Returns true if the changes have unread values that the write needs.
    pub(super) fn lacks_values(&self, table: &Table, audience: Audience, placed: &[PlacedChange]) -> bool {
        let moves = |own: &PlacedChange| match &own.change {
            RowChange::Update { old, new } => own.from != own.to || table.key_of(old) != table.key_of(new),
            RowChange::Insert(_) | RowChange::Delete(_) => false,
        };
        placed.iter().any(|own| own.change.has_unread_values())
            && (placed.iter().any(moves)
                || self.capture.needs_whole_rows(table, audience)
                || self.catalog.definitions().logging().copies_whole_rows(table))
    }

    /// Replaces the unread values with those of the locked rows.
    pub(super) async fn read_missing_values(&self, table: &Arc<Table>, placed: &mut [PlacedChange]) -> Result<()> {
        let mut bytes = 0;
        for PlacedChange { change, from, .. } in placed.iter_mut().filter(|own| own.change.has_unread_values()) {
            let (old, mut new) = match change {
                RowChange::Update { old, new } => (old, Some(new)),
                RowChange::Delete(old) => (old, None),
                RowChange::Insert(_) => continue,
            };
            let position = from.ok_or_else(|| Error::internal("row change has no fragment"))?;
            let keys = [table.key_of(old)];
            let mode = LockMode::NoKeyExclusive;
            let mut locked =
                self.row_locks.lock_rows(table, position, &keys, mode, LockWait::Wait, ColumnMask::ALL).await?;
            let stored = locked.pop().and_then(|locked| locked.row);
            let stored = stored.ok_or_else(|| Error::internal("a locked row has disappeared"))?;
            for (position, value) in stored.into_iter().enumerate() {
                let Value::Unread(unread) = old[position] else { continue };
                bytes += u64::from(unread.bytes);
                if let Some(new) = new.as_mut().filter(|new| new[position] == old[position]) {
                    new[position] = value.clone();
                }
                old[position] = value;
            }
            if bytes > MAX_MISSING_BYTES {
                let message = format!("table \"{}\" has changed since the statement was planned", table.name);
                return Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction."));
            }
        }
        Ok(())
    }

    /// Checks that changes which are about to be stored write no unread value to a replica that lacks it.
    pub(super) fn check_stay_in_place(table: &Table, placed: &[PlacedChange]) {
        let stays = |own: &PlacedChange| match &own.change {
            RowChange::Update { old, new } if new.iter().any(Value::is_unread) => {
                own.from == own.to
                    && table.key_of(old) == table.key_of(new)
                    && table.target_fragments().is_empty()
                    && own.to.is_none_or(|position| table.fragments[position].joining.is_empty())
            }
            RowChange::Insert(new) => !new.iter().any(Value::is_unread),
            RowChange::Update { .. } | RowChange::Delete(_) => true,
        };
        costly_invariant!(placed.iter().all(stays), "an unread value is written only where it is already stored");
    }
}
