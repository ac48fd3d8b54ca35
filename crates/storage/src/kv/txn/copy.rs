//! Reads the keys of fragments as [pieces](crate::kv::piece) of new keys, which an importing store ingests.
//!
//! Invariants:
//! - Consecutive pieces have each key once, in order. Test: `copy_in_pieces_is_ingested`.
//! - Importing later commits gives each key its last value, even if the copy already includes some of them.
//!   Test: `log_completes_a_copy_of_any_age`.

use super::Txn;
use crate::kv::piece::{Item, PieceWriter};
use crate::kv::space::Space;
use atoll_model::{CommitTime, Result};
use fjall::util::prefix_to_range;
use std::ops::Bound;
use std::sync::Arc;

impl Txn {
    /// Copies about `bytes` of the keys that ascending `fragments` have from the key `from` on. Returns the piece, and
    /// the next key if there is one. Blocks the calling thread.
    ///
    /// The copy of a fragment has no undo records, so it cannot be read before the fragment's last change. The piece
    /// changes no sizes.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn copy_piece(
        &self,
        space: &Arc<Space>,
        fragments: impl IntoIterator<Item = u32>,
        from: &[u8],
        bytes: usize,
    ) -> Result<(Vec<u8>, Option<Vec<u8>>)> {
        let view = self.view(space);
        let mut writer = PieceWriter::new();
        let mut has_keys = false;
        for fragment in fragments {
            let last_change = self.last_change(space, fragment);
            if last_change > CommitTime::default() {
                writer.push(&Item::Horizon(fragment, last_change));
            }
            let prefix = fragment.to_be_bytes();
            let lower = Bound::Included(Ord::max(from, prefix.as_slice()));
            let (_, upper) = prefix_to_range(&prefix);
            for entry in view.scan(lower, upper.as_ref().map(|key| &key[..]), false) {
                let (key, stored) = entry?;
                if has_keys && writer.size() >= bytes {
                    return Ok((writer.finish(), Some(key.to_vec())));
                }
                writer.push_new(&key, Some(stored.payload()));
                has_keys = true;
            }
        }
        Ok((writer.finish(), None))
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use std::ops::Bound;

    #[tokio::test]
    async fn copy_in_pieces_is_ingested() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store =
            Store::open(dir.path(), StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() })?;
        let source = store.space("source")?;
        let target = store.space("target")?;
        let keys = |fragment: u32| (0..20_u8).map(move |row| [&fragment.to_be_bytes()[..], &[row]].concat());
        let txn = store.begin(TxnOptions::default());
        (1..=3).flat_map(keys).try_for_each(|key| txn.put(&source, &key, &key))?;
        txn.commit().await?;

        let import = store.begin(TxnOptions::default());
        let mut next = Some(vec![]);
        let mut pieces = 0;
        while let Some(from) = next {
            let (piece, rest) = store.begin(TxnOptions::default()).copy_piece(&source, [1, 3, 4], &from, 100)?;
            import.import(&target, &piece)?;
            next = rest;
            pieces += 1;
        }
        assert_eq!(pieces, 5);
        assert!(import.state.lock().writes.has_bulk_load());
        import.commit().await?;

        let mut copied = vec![];
        for entry in store.view(target).scan(Bound::Unbounded, Bound::Unbounded, false) {
            let (key, stored) = entry?;
            assert_eq!(stored.payload(), &key[..]);
            copied.push(key.to_vec());
        }
        assert_eq!(copied, Vec::from_iter(keys(1).chain(keys(3))));
        Ok(())
    }

    #[tokio::test]
    async fn log_completes_a_copy_of_any_age() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store =
            Store::open(dir.path(), StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() })?;
        let begin = || store.begin(TxnOptions::default());
        let source = store.space("source")?;
        let mut log = vec![];
        let mut copies = vec![];
        for round in 0..4_u8 {
            let txn = begin();
            for row in 0..30_u8 {
                let key = [0, 0, 0, 1, row];
                match (round, row % 3) {
                    (0, _) | (2, 0) => txn.put_new(&source, &key, &[round])?,
                    (1, 0) | (3, 1) => txn.delete(&source, &key)?,
                    (1 | 3, 2) => txn.put(&source, &key, &[round])?,
                    _ => {}
                }
            }
            log.push(txn.export(&source, false).split_piece(usize::MAX)?.0);
            txn.commit().await?;
            copies.push(begin().copy_piece(&source, [1], &[], usize::MAX)?.0);
        }

        // In one commit, the deletes must remove the copied keys, and not only cancel the inserts.
        for (age, entries_per_commit) in [(0, 4), (1, 1), (2, 2), (3, 1), (3, 4)] {
            let target = store.space(&format!("target{age}{entries_per_commit}"))?;
            for pieces in [&copies[age..=age]].into_iter().chain(log.chunks(entries_per_commit)) {
                let txn = begin();
                pieces.iter().try_for_each(|piece| txn.import(&target, piece))?;
                txn.commit().await?;
            }
            let (contents, _) = begin().copy_piece(&target, [1], &[], usize::MAX)?;
            assert_eq!(contents, copies[3], "copy {age}, {entries_per_commit} entries per commit");
        }
        Ok(())
    }
}
