//! The values of identity columns and of `nextval`, which a statement allocates in blocks.
//!
//! Invariant: a block has only as many values as the statement has reserved, or one if it has reserved none.

use atoll_model::{Catalog, RelationId, Result, Sequence, probes};
use atoll_sql::types::Datum;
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
        self.0.entry(sequence).or_default().take(RelationId(sequence), catalog, session).await
    }
}

/// The block for the only call of `nextval` in a statement.
#[derive(Default)]
pub(crate) struct NextValues {
    /// Present once an ordinary call has checked the privileges on the sequence, and locked it.
    sequence: Option<RelationId>,
    block: Block,
}

impl NextValues {
    pub(crate) fn reserve(&mut self, count: u32) {
        self.block.reserved += count;
    }

    /// Returns `None` if the value must come from an ordinary call.
    pub(crate) async fn next(
        &mut self,
        sequence: &Datum,
        catalog: &Catalog,
        session: &dyn SessionAccess,
    ) -> Result<Option<i64>> {
        let id = RelationId(sequence.get()?);
        if self.sequence == Some(id) {
            probes::rare("sequence: nextval takes a value from a block");
            return self.block.take(id, catalog, session).await.map(Some);
        }
        self.block.reserved = self.block.reserved.saturating_sub(1);
        // The statement fails if the call does.
        if self.sequence.is_none() && catalog.sequences().get(&id).is_some_and(|own| allows_blocks(catalog, own)) {
            self.sequence = Some(id);
        }
        Ok(None)
    }
}

/// A block cannot wrap around, and would discard the rest of a range that the node has cached.
fn allows_blocks(catalog: &Catalog, sequence: &Sequence) -> bool {
    let is_cached = sequence.traits.cache.is_some_and(|cache| cache > 1);
    !sequence.cycle && !is_cached && !catalog.placement().is_regional_sequence(sequence)
}

impl Block {
    async fn take(&mut self, id: RelationId, catalog: &Catalog, session: &dyn SessionAccess) -> Result<i64> {
        if self.remaining == 0 {
            let sequence = catalog.sequences().get(&id);
            // A block cannot wrap around.
            let remaining = if sequence.is_some_and(|own| own.cycle) { 1 } else { self.reserved.max(1) };
            let increment = sequence.map_or(1, |own| own.increment);
            let next = session.draw_values(id, remaining).await?;
            *self = Block { next, increment, remaining, reserved: 0 };
        }
        let value = self.next;
        self.next = value.saturating_add(self.increment);
        self.remaining -= 1;
        session.record_sequence_value(id, value);
        Ok(value)
    }
}
