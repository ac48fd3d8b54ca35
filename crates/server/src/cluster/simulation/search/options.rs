//! Draws the sizes and limits of a node. Each is often tiny, so that little data takes the paths of much data.
//!
//! Invariant: no choice makes a correct statement fail, as long as its values have at most 300 kB.

use std::time::Duration;

use atoll_sim::Rng;
use atoll_storage::{SegmentOptions, StoreOptions};

use super::draw::{millis_between, one_of, scaled_between};
use crate::config::ServeConfig;
use crate::units::{ByteSize, Span};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Replaces a setting with a number in `min..=max`, with a probability in thousandths.
fn lower<T: TryFrom<u64>>(rng: &mut Rng, share: usize, setting: &mut T, min: u64, max: u64) {
    if rng.chance(share)
        && let Ok(value) = scaled_between(rng, min, max).try_into()
    {
        *setting = value;
    }
}

pub fn draw_store_options(rng: &mut Rng) -> StoreOptions {
    // With several workers, the first one spins.
    let mut options = StoreOptions { workers: 1, ..StoreOptions::default() };
    lower(rng, 500, &mut options.cache_bytes, 16 * KIB, 4 * MIB);
    // Each flush creates files and is followed by a compaction, so the smallest sizes cost much time.
    lower(rng, 400, &mut options.memtable_bytes, 16 * KIB, MIB);
    lower(rng, 400, &mut options.bulk_keys, 4, 200);
    lower(rng, 400, &mut options.group_bytes, KIB, MIB);
    if rng.chance(300) {
        options.sync_interval = millis_between(rng, 5, 2000);
    }
    if rng.chance(500) {
        // A node can take four seconds to report an open snapshot.
        options.min_undo_age = millis_between(rng, 5000, 10_000);
    }
    if rng.chance(400) {
        options.segments = draw_segment_options(rng);
    }
    options
}

fn draw_segment_options(rng: &mut Rng) -> SegmentOptions {
    let block_rows = scaled_between(rng, 2, 32) as usize;
    let mut options = SegmentOptions {
        block_rows,
        segment_rows: block_rows * scaled_between(rng, 2, 32) as usize,
        min_rows: scaled_between(rng, 2, 16) as usize,
        scanned_rows: scaled_between(rng, 1, 200),
        build_delay: one_of(rng, &[Duration::ZERO, Duration::from_millis(50), Duration::from_millis(500)]),
        ..SegmentOptions::default()
    };
    lower(rng, 300, &mut options.log_bytes, KIB, 64 * KIB);
    options
}

pub fn draw_limits(rng: &mut Rng, config: &mut ServeConfig) {
    if rng.chance(400) {
        // The configuration allows no less.
        config.limits.memory = Some(ByteSize::mib(16));
    }
    if rng.chance(400) {
        config.cache.columns = Some(ByteSize(scaled_between(rng, 4 * KIB, MIB)));
    }
    lower(rng, 300, &mut config.cache.plans, 1, 16);
    lower(rng, 300, &mut config.cache.answers.0, KIB, MIB);
    if rng.chance(250) {
        config.scrub_interval = Span(millis_between(rng, 4000, 30_000));
    }
    config.statistics = rng.chance(700);
    config.cluster.compress = rng.chance(300);
}
