//! A run of locks on disk: a [spill](crate::kv::spill) whose values are [grants](super::grants).

use crate::kv::spill::{Spill, SpillCursor};
use fjall::Slice;
use std::ops::Bound;
use std::sync::Arc;
use std::{io, iter, thread};

/// The size from which a file is closed by a thread of its own, because that frees all its cached pages.
const MIN_SLOW_CLOSE_BYTES: u64 = 8 << 20;

pub(super) struct Run {
    /// `None` only while the run is dropped.
    spill: Option<Arc<Spill>>,
    first_key: Slice,
    last_key: Slice,
}

impl Run {
    /// Returns `None` if the spill is empty.
    pub(super) fn new(spill: Spill) -> Option<Run> {
        let first_key = Slice::new(spill.bounds().next()?.0);
        let last_key = Slice::new(spill.bounds().last()?.1);
        Some(Run { spill: Some(Arc::new(spill)), first_key, last_key })
    }

    pub(super) fn spill(&self) -> &Arc<Spill> {
        self.spill.as_ref().expect("a run has its spill until it is dropped")
    }

    /// Returns true if the run may have a key from `first` to `last`. This reads nothing.
    pub(super) fn overlaps(&self, first: &[u8], last: &[u8]) -> bool {
        &self.first_key[..] <= last && first <= &self.last_key[..]
    }

    /// Iterates over the keys and payloads in order.
    pub(super) fn entries(&self) -> impl Iterator<Item = io::Result<(Slice, Slice)>> + Send + use<> {
        let mut cursor = SpillCursor::new(self.spill(), Bound::Unbounded, Bound::Unbounded, false);
        iter::from_fn(move || {
            let cursor = cursor.as_mut()?;
            match cursor.advance() {
                Ok(true) => Some(Ok((Slice::new(cursor.key()), Slice::new(cursor.value())))),
                Ok(false) => None,
                Err(error) => Some(Err(error)),
            }
        })
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Some(spill) = self.spill.take_if(|spill| spill.file_bytes() >= MIN_SLOW_CLOSE_BYTES) {
            // If no thread can be started, the closure is dropped here, with the file.
            drop(thread::Builder::new().name("atoll-release".into()).spawn(move || drop(spill)));
        }
    }
}
