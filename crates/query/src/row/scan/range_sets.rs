//! Combines the parts of a scan that are at the same site, so that the site receives one request for all their ranges.
//!
//! Invariant: if the parts are merged, each combined part has their order, because its site merges them.

use super::reader::{Part, RangeSet, Reader};
use atoll_model::{IndexId, SiteId};
use atoll_ports::site::RangeSequence;
use std::collections::VecDeque;

/// Maximum number of ranges in one request.
pub(super) const MAX_RANGES: usize = 4096;

/// The parts that become one.
struct Combined {
    site: SiteId,
    index: Option<IndexId>,
    sequences: Vec<RangeSequence>,
    ranges: usize,
}

/// Combines parts of which none has been opened. `needs_positions` is true if the fragment of each row must be known.
pub(super) fn combine(reader: &Reader, parts: VecDeque<Part>, needs_positions: bool) -> VecDeque<Part> {
    let is_merged = !reader.order.is_empty();
    // A site cannot compare collated strings.
    let can_merge = reader.collated.is_empty();
    let mut all: Vec<Combined> = Vec::new();
    let mut located: Option<(usize, SiteId)> = None;
    for part in parts {
        let position = part.fragment;
        let index = part.index;
        let site = match located {
            Some((previous, site)) if previous == position => site,
            _ => reader.source.txn.site_for_read(&reader.stored.fragment(position)),
        };
        located = Some((position, site));
        let mut rest = part.into_ranges();
        while !rest.is_empty() {
            let ranges: Vec<_> = rest.drain(..rest.len().min(MAX_RANGES)).collect();
            let is_alike = |own: &Combined| can_merge && own.site == site && own.index == index;
            let last = all.iter().rposition(is_alike).filter(|last| all[*last].ranges + ranges.len() <= MAX_RANGES);
            let number = last.unwrap_or(all.len());
            if last.is_none() {
                all.push(Combined { site, index, sequences: Vec::new(), ranges: 0 });
            }
            let combined = &mut all[number];
            combined.ranges += ranges.len();
            match combined.sequences.last_mut().filter(|last| !is_merged && last.position as usize == position) {
                Some(last) => last.ranges.extend(ranges),
                None => {
                    let fragment = reader.stored.table.fragments[position].id;
                    combined.sequences.push(RangeSequence { fragment, position: position as u32, ranges });
                }
            }
        }
    }
    all.into_iter().map(|combined| combined.into_part(reader, needs_positions)).collect()
}

/// Returns a part that has not been opened as one whose site does not decode the first `skipped_rows`.
pub(super) fn skipping(reader: &Reader, part: Part, skipped_rows: usize) -> Part {
    let position = part.fragment;
    let index = part.index;
    let site = reader.source.txn.site_for_read(&reader.stored.fragment(position));
    let fragment = reader.stored.table.fragments[position].id;
    let sequences = vec![RangeSequence { fragment, position: position as u32, ranges: part.into_ranges().into() }];
    Part::of_set(position, index, RangeSet { site, sequences, has_positions: false, skipped_rows })
}

impl Combined {
    fn into_part(mut self, reader: &Reader, needs_positions: bool) -> Part {
        let position = self.sequences[0].position as usize;
        // Only a set keeps another node from reading ahead, which would search a graph again. Only a set can skip.
        if self.ranges == 1 && !reader.is_by_distance && reader.skip_scan.is_none() {
            let only = self.sequences.swap_remove(0);
            return Part::of_ranges(position, self.index, only.ranges.into());
        }
        let has_positions = needs_positions && self.sequences.iter().any(|own| own.position as usize != position);
        let set = RangeSet { site: self.site, sequences: self.sequences, has_positions, skipped_rows: 0 };
        Part::of_set(position, self.index, set)
    }
}
