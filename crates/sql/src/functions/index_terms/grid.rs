//! Places intervals, rectangles and cubes in a hierarchical grid.
//!
//! An interval is a point with two coordinates, its start and its end. A rectangle is one with four. Overlap,
//! containment and relative position each limit these coordinates, so their results are a [region](TermSet::Region).
//!
//! A term starts with the *level* of its value, which grows with the value's size. Within a level, a limit on the start
//! also limits the end. A narrow search therefore has a small region in each level, at any scale of the values.

use crate::functions::terms::Terms;
use atoll_model::term_search::TermSet;

/// The start and the end of a value on one axis, both inclusive.
pub(super) type Extent = [u64; 2];

/// The sizes in one level differ by this many bits.
const LEVEL_BITS: u32 = 4;
const MAX_LEVEL: u32 = u64::BITS / LEVEL_BITS;

/// The term of the values that have no place in the grid.
pub(super) const UNPLACED: [u8; 1] = [u8::MAX];

/// The least and the greatest start and end that a value can have on one axis.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) start: [u64; 2],
    pub(super) end: [u64; 2],
}

impl Limits {
    pub(super) const NONE: Limits = Limits { start: [0, u64::MAX], end: [0, u64::MAX] };

    pub(super) fn start_from(self, least: u64) -> Limits {
        Limits { start: [least, self.start[1]], ..self }
    }

    pub(super) fn start_up_to(self, greatest: u64) -> Limits {
        Limits { start: [self.start[0], greatest], ..self }
    }

    pub(super) fn end_from(self, least: u64) -> Limits {
        Limits { end: [least, self.end[1]], ..self }
    }

    pub(super) fn end_up_to(self, greatest: u64) -> Limits {
        Limits { end: [self.end[0], greatest], ..self }
    }

    /// Returns the least and the greatest extent of the values up to a size, if there are any.
    fn corners(self, max_size: u64) -> Option<(Extent, Extent)> {
        let low = [self.start[0].max(self.end[0].saturating_sub(max_size)), self.end[0].max(self.start[0])];
        let high = [self.start[1].min(self.end[1]), self.end[1].min(self.start[1].saturating_add(max_size))];
        (low[0] <= high[0] && low[1] <= high[1]).then_some((low, high))
    }
}

/// Returns the term of a value with one, two or four axes.
pub(super) fn term(extents: &[Extent]) -> Vec<u8> {
    let size = extents.iter().map(|[start, end]| end - start).max().unwrap_or(0);
    point((u64::BITS - size.leading_zeros()).div_ceil(LEVEL_BITS), extents)
}

/// Requires the term of a value within the limits on each axis.
pub(super) fn within(limits: &[Limits]) -> Terms {
    let region = |level: u32| {
        let max_size = u64::MAX.checked_shr(u64::BITS - level * LEVEL_BITS).unwrap_or(0);
        let corners = limits.iter().map(|axis| axis.corners(max_size));
        let (low, high): (Vec<Extent>, Vec<Extent>) = corners.collect::<Option<_>>()?;
        let axes = 2 * limits.len() as u8;
        Some(Terms::In(TermSet::Region { low: point(level, &low), high: point(level, &high), axes }))
    };
    Terms::any((0..=MAX_LEVEL).filter_map(region))
}

/// Returns the level, followed by the bits of the coordinates in turns.
fn point(level: u32, extents: &[Extent]) -> Vec<u8> {
    let coordinates = extents.as_flattened();
    let mut term = Vec::with_capacity(1 + size_of_val(coordinates));
    term.push(level as u8);
    for byte in (0..8).rev() {
        let mut bits = 0_u64;
        for position in (8 * byte..8 * byte + 8).rev() {
            bits = coordinates.iter().fold(bits, |bits, value| (bits << 1) | u64::from((value >> position) & 1 == 1));
        }
        term.extend_from_slice(&bits.to_be_bytes()[8 - coordinates.len()..]);
    }
    term
}
