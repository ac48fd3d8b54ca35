//! The values of identity columns, which a statement allocates in blocks.
//!
//! Invariant: a block has only as many values as the statement has reserved, or one if it has reserved none.

use atoll_model::{Catalog, RelationId, Result};
use std::collections::BTreeMap;

use crate::access::SessionAccess;

/// The current block of each sequence.
#[derive(Default)]
pub(crate) struct Identities(BTreeMap<u32, Block>);

#[derive(Default)]
struct Block {
    next: i64,
    increment: i64,
    remaining: u32,
    /// The size of the next block.
    reserved: u32,
}

impl Identities {
    pub(crate) fn reserve(&mut self, sequence: u32, count: u32) {
        self.0.entry(sequence).or_default().reserved += count;
    }

    pub(crate) async fn next(&mut self, sequence: u32, catalog: &Catalog, session: &dyn SessionAccess) -> Result<i64> {
        let id = RelationId(sequence);
        let block = self.0.entry(sequence).or_default();
        if block.remaining == 0 {
            let remaining = block.reserved.max(1);
            let next = session.draw_values(id, remaining).await?;
            let increment = catalog.sequences().get(&id).map_or(1, |sequence| sequence.increment);
            *block = Block { next, increment, remaining, reserved: 0 };
        }
        let value = block.next;
        (block.next, block.remaining) = (value.saturating_add(block.increment), block.remaining - 1);
        session.record_sequence_value(id, value);
        Ok(value)
    }
}
