//! Copies the positions of the primary's sequences.
//!
//! Invariant: they are set before the commit of the rows that use them, so they are never behind.

use atoll_model::{Catalog, Result, Sequence};
use atoll_ports::change_log::SequencePositions;
use atoll_ports::cluster::Cluster;

/// The number of values that a failover skips, because commits that it has lost may have shown them to clients.
const FAILOVER_MARGIN: i128 = 100_000;

/// The greatest share of a sequence's remaining values that a failover skips.
const MAX_SKIPPED_SHARE: i128 = 100;

/// Sets the positions that have changed.
#[derive(Default)]
pub(super) struct SequenceCopier {
    /// The positions that are known to be stored.
    stored: SequencePositions,
    /// True if the positions may be those of a later time than the rows. A `setval` must then not turn a sequence back.
    pub(super) may_be_early: bool,
}

impl SequenceCopier {
    /// Sets the positions of the sequences that `catalog` has.
    pub(super) async fn copy(
        &mut self,
        cluster: &dyn Cluster,
        catalog: &Catalog,
        positions: &SequencePositions,
    ) -> Result<()> {
        self.stored.retain(|id, _| catalog.sequences().contains_key(id));
        let sequences = cluster.sequences();
        for (id, position) in positions {
            let Some(sequence) = catalog.sequences().get(id) else { continue };
            let mut stored = match self.stored.get(id).copied() {
                Some(known) => known,
                None => sequences.sequence_position(*id).await?,
            };
            if stored != *position && !(self.may_be_early && is_behind(sequence, *position, stored)) {
                sequences.set_sequence(*id, position.0, position.1).await?;
                stored = *position;
            }
            self.stored.insert(*id, stored);
        }
        Ok(())
    }
}

fn is_behind(sequence: &Sequence, position: (i64, bool), other: (i64, bool)) -> bool {
    let progress =
        |(value, is_called): (i64, bool)| (i128::from(value) * i128::from(sequence.increment.signum()), is_called);
    !sequence.cycle && progress(position) < progress(other)
}

/// Advances all sequences beyond the values that the former primary has probably allocated.
pub(super) async fn skip_lost_values(cluster: &dyn Cluster, catalog: &Catalog) -> Result<()> {
    let sequences = cluster.sequences();
    for sequence in catalog.sequences().values() {
        let (value, _) = sequences.sequence_position(sequence.id).await?;
        let skipped = after_margin(sequence, value);
        if skipped != value {
            sequences.set_sequence(sequence.id, skipped, true).await?;
        }
    }
    Ok(())
}

fn after_margin(sequence: &Sequence, value: i64) -> i64 {
    let increment = i128::from(sequence.increment);
    let limit = if increment > 0 { sequence.max } else { sequence.min };
    let remaining = (i128::from(limit) - i128::from(value)) / increment;
    let steps = (remaining / MAX_SKIPPED_SHARE).clamp(0, FAILOVER_MARGIN);
    i64::try_from(i128::from(value) + steps * increment).unwrap_or(value)
}
