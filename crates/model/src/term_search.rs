//! Searches of an inverted index, as a scan passes them to the store that has the index.
//!
//! A search takes the place of the term in the lower bound of a scan. The scan returns each row that satisfies the
//! search once, in no particular order. It may also return other rows, so a store can ignore any clause.

use crate::{Value, packed};
use std::borrow::Cow;
use std::ops::Bound;

/// A conjunction of clauses. It has at least one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TermSearch(pub Vec<TermClause>);

/// Requires that a row has a term in some of several sets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TermClause {
    /// The sets. No row satisfies a clause that has none.
    pub sets: Vec<TermSet>,
    /// The number of sets in which the row needs a term. It is at least 1.
    pub minimum: usize,
}

/// A set of terms, which compare bytewise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TermSet {
    /// One term.
    One(Vec<u8>),
    /// The terms from the first one to just before the second.
    Range(Vec<u8>, Vec<u8>),
    /// The points of a grid that lie between two corners on every axis. The term of a point interleaves the bits of its
    /// coordinates, so the terms of each cell of the grid are adjacent.
    Region {
        /// The corner with the least coordinates.
        low: Vec<u8>,
        /// The corner with the greatest coordinates.
        high: Vec<u8>,
        /// The number of axes: 2, 4 or 8. Corners can therefore have any common prefix of whole bytes.
        axes: u8,
    },
}

impl TermSearch {
    /// Returns the lower bound of a scan that performs the search.
    pub fn to_bound(&self) -> Bound<Vec<Value>> {
        Bound::Included(vec![Value::Array(self.0.iter().map(TermClause::pack).collect())])
    }

    /// Returns the search in the lower bound of a scan, if it has one. The index must have terms.
    pub fn from_bound(bound: &Bound<Vec<Value>>) -> Option<TermSearch> {
        let Bound::Included(values) = bound else { return None };
        let [Value::Array(clauses)] = values.as_slice() else { return None };
        let clauses: Vec<TermClause> = clauses.iter().map(TermClause::unpack).collect::<Option<_>>()?;
        (!clauses.is_empty()).then_some(TermSearch(clauses))
    }

    /// Returns true if a row with these [packed] terms satisfies the search.
    pub fn is_satisfied_by(&self, terms: &Value) -> bool {
        let is_hit = |set: &&TermSet| packed::items(terms).any(|term| set.contains(term));
        self.0.iter().all(|clause| clause.sets.iter().filter(is_hit).count() >= clause.minimum)
    }
}

/// The tags of a packed set. That of a region is its number of axes.
const ONE: u8 = 0;
const RANGE: u8 = 1;

impl TermClause {
    /// Packs the minimum, the tags of all sets, and two strings for each set.
    fn pack(&self) -> Value {
        let minimum = (self.minimum as u64).to_be_bytes();
        let mut tags = Vec::with_capacity(self.sets.len());
        let mut strings = Vec::with_capacity(2 * self.sets.len());
        for set in &self.sets {
            let (tag, first, second): (u8, &[u8], &[u8]) = match set {
                TermSet::One(term) => (ONE, term.as_slice(), b"".as_slice()),
                TermSet::Range(start, end) => (RANGE, start.as_slice(), end.as_slice()),
                TermSet::Region { low, high, axes } => (*axes, low.as_slice(), high.as_slice()),
            };
            tags.push(tag);
            strings.extend([first, second]);
        }
        packed::pack([minimum.as_slice(), tags.as_slice()].into_iter().chain(strings))
    }

    fn unpack(clause: &Value) -> Option<TermClause> {
        let mut items = packed::items(clause);
        let minimum = u64::from_be_bytes(items.next()?.try_into().ok()?);
        let mut sets = Vec::new();
        for tag in items.next()? {
            let first = items.next()?.to_vec();
            let second = items.next()?.to_vec();
            sets.push(match *tag {
                ONE => TermSet::One(first),
                RANGE => TermSet::Range(first, second),
                axes @ (2 | 4 | 8) => TermSet::Region { low: first, high: second, axes },
                _ => return None,
            });
        }
        Some(TermClause { sets, minimum: usize::try_from(minimum).ok()?.max(1) })
    }
}

impl TermSet {
    /// Returns a lower bound of the terms.
    pub fn start(&self) -> &[u8] {
        match self {
            TermSet::One(start) | TermSet::Range(start, _) | TermSet::Region { low: start, .. } => start,
        }
    }

    /// Returns a string that follows all the terms.
    pub fn end(&self) -> Vec<u8> {
        match self {
            TermSet::One(last) | TermSet::Region { high: last, .. } => [last.as_slice(), &[0]].concat(),
            TermSet::Range(_, end) => end.clone(),
        }
    }

    /// Returns true if the set has the term.
    pub fn contains(&self, term: &[u8]) -> bool {
        self.first_from(term).is_some_and(|first| *first == *term)
    }

    /// Returns a set with the terms that both sets have, and possibly others. Returns `None` only if they have none.
    pub fn intersect(&self, other: &TermSet) -> Option<TermSet> {
        match (self, other) {
            (TermSet::One(term), set) | (set, TermSet::One(term)) => {
                set.contains(term).then(|| TermSet::One(term.clone()))
            }
            (TermSet::Range(start, end), TermSet::Range(other_start, other_end)) => {
                let start = start.max(other_start);
                let end = end.min(other_end);
                (start < end).then(|| TermSet::Range(start.clone(), end.clone()))
            }
            _ if self.end().as_slice() <= other.start() || other.end().as_slice() <= self.start() => None,
            (
                TermSet::Region { low, high, axes },
                TermSet::Region { low: other_low, high: other_high, axes: other_axes },
            ) if axes == other_axes && low.len() == other_low.len() => {
                let low = by_axis(low, other_low, *axes, Ord::max);
                let high = by_axis(high, other_high, *axes, Ord::min);
                let is_empty = by_axis(&low, &high, *axes, Ord::min) != low;
                (!is_empty).then_some(TermSet::Region { low, high, axes: *axes })
            }
            _ => Some(self.clone()),
        }
    }

    /// Returns the least term of the set that does not precede `term`.
    pub fn first_from<'t>(&'t self, term: &'t [u8]) -> Option<Cow<'t, [u8]>> {
        let from = term.max(self.start());
        match self {
            TermSet::One(only) => (from == only.as_slice()).then_some(Cow::Borrowed(from)),
            TermSet::Range(_, end) => (from < end.as_slice()).then_some(Cow::Borrowed(from)),
            TermSet::Region { high, .. } if from > high.as_slice() => None,
            TermSet::Region { low, high, axes } => first_in_region(low, high, usize::from(*axes), from),
        }
    }
}

/// Returns the point that has, on each axis, the coordinate of `a` or `b` that `choose` selects.
fn by_axis(a: &[u8], b: &[u8], axes: u8, choose: fn(Vec<u8>, Vec<u8>) -> Vec<u8>) -> Vec<u8> {
    let mut point = vec![0_u8; a.len()];
    for axis in 0..axes {
        let mask = axis_mask(1 << axis, usize::from(axes));
        let coordinate = |point: &[u8]| point.iter().map(|byte| byte & mask).collect::<Vec<u8>>();
        point.iter_mut().zip(choose(coordinate(a), coordinate(b))).for_each(|(byte, bits)| *byte |= bits);
    }
    point
}

/// Returns the bits of each byte that belong to some axes. `selected` has a bit for each of those.
fn axis_mask(selected: u8, axes: usize) -> u8 {
    let positions = (0..8_usize).filter(|position| selected & (1_u8 << (position % axes)) != 0);
    positions.fold(0_u8, |mask, position| mask | (0x80_u8 >> position))
}

fn byte(bytes: &[u8], offset: usize) -> u8 {
    bytes.get(offset).copied().unwrap_or(0)
}

fn bit(bytes: &[u8], position: usize) -> bool {
    byte(bytes, position / 8) & (0x80 >> (position % 8)) != 0
}

/// Returns true if no coordinate of `a` exceeds that of `b`. Points have `length` bytes.
fn is_at_most(a: &[u8], b: &[u8], length: usize, axes: usize) -> bool {
    let first_axis = axis_mask(1, axes);
    // The bits of the axes on which the points are equal so far.
    let mut tied = u8::MAX;
    for offset in 0..length {
        let own = byte(a, offset);
        let mut different = (own ^ byte(b, offset)) & tied;
        while different != 0 {
            let position = different.leading_zeros() as usize;
            if own & (0x80 >> position) != 0 {
                return false;
            }
            tied &= !(first_axis >> (position % axes));
            different &= tied;
        }
    }
    true
}

/// Descends through the cells that contain `point`. If one is outside the region, the result is in the last cell that
/// was passed over. This is BIGMIN in Tropf and Herzog, *Multidimensional Range Search in Dynamically Balanced Trees*.
fn first_in_region<'t>(low: &[u8], high: &[u8], axes: usize, point: &'t [u8]) -> Option<Cow<'t, [u8]>> {
    // Most entries that a scan reads are inside, and only those would take the descent to its end.
    if is_at_most(low, point, low.len(), axes) && is_at_most(point, high, low.len(), axes) {
        return Some(Cow::Borrowed(point));
    }
    // These have a bit for each axis on which the cell still contains the corner's coordinate.
    let mut at_low = u8::MAX;
    let mut at_high = u8::MAX;
    let mut passed = None;
    for position in 0..8 * low.len() {
        let axis = 1_u8 << (position % axes);
        let has_lower_half = at_low & axis == 0 || !bit(low, position);
        let has_upper_half = at_high & axis == 0 || bit(high, position);
        let at_low_in_upper_half = if has_lower_half { at_low & !axis } else { at_low };
        let is_inside = if bit(point, position) {
            at_low = at_low_in_upper_half;
            has_upper_half
        } else {
            if has_upper_half {
                passed = Some((position, at_low_in_upper_half));
                at_high &= !axis;
            }
            has_lower_half
        };
        if !is_inside {
            let (split, at_low) = passed?;
            return Some(Cow::Owned(first_in_upper_half(low, axes, point, split, at_low)));
        }
    }
    Some(Cow::Borrowed(point))
}

/// Returns the region's first point in the cell that has the bits of `point` before `split`, and then a one.
fn first_in_upper_half(low: &[u8], axes: usize, point: &[u8], split: usize, at_low: u8) -> Vec<u8> {
    let mask = axis_mask(at_low, axes);
    let mut first: Vec<u8> = low.iter().map(|corner| corner & mask).collect();
    let offset = split / 8;
    for (earlier, own) in first[..offset].iter_mut().enumerate() {
        *own = byte(point, earlier);
    }
    let split_bit = 0x80_u8 >> (split % 8);
    let later_bits = split_bit - 1;
    first[offset] = (byte(point, offset) & !later_bits) | split_bit | (first[offset] & later_bits);
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_skip_to_their_next_point() {
        for (axes, masks) in [(2, [0xaa_u8, 0x55].as_slice()), (4, [0x88, 0x44, 0x22, 0x11].as_slice())] {
            let is_below = |a: u8, b: u8| masks.iter().all(|mask| a & mask <= b & mask);
            let corners = (0..=255).step_by(7).flat_map(|low| (0..=255).step_by(5).map(move |high| (low, high)));
            for (low, high) in corners.filter(|(low, high)| is_below(*low, *high)) {
                let region = TermSet::Region { low: vec![9, low], high: vec![9, high], axes };
                let mut expected = None;
                for point in (0..=255).rev() {
                    if is_below(low, point) && is_below(point, high) {
                        expected = Some(vec![9, point]);
                    }
                    assert_eq!(region.first_from(&[9, point]).map(Cow::into_owned), expected, "{region:?} {point}");
                }
                assert_eq!(region.first_from(&[8, 255, 1]).map(Cow::into_owned), Some(vec![9, low]));
                assert_eq!(region.first_from(&[10]), None);
            }
        }
    }

    #[test]
    fn coordinates_span_bytes() {
        let is_below = |a: u16, b: u16| [0xaaaa_u16, 0x5555].iter().all(|mask| a & mask <= b & mask);
        for (low, high) in [(0x00f7, 0x0308), (0x01fe, 0x0d21), (0x0233, 0x02fc)] {
            let region = TermSet::Region { low: term(low), high: term(high), axes: 2 };
            let mut expected = None;
            for point in (0..0x1000).rev() {
                if is_below(low, point) && is_below(point, high) {
                    expected = Some(term(point));
                }
                assert_eq!(region.first_from(&term(point)).map(Cow::into_owned), expected, "{region:?} {point}");
            }
            assert_eq!(expected, Some(term(low)));
        }
    }

    fn term(point: u16) -> Vec<u8> {
        point.to_be_bytes().to_vec()
    }

    #[test]
    fn searches_round_trip() {
        let region = TermSet::Region { low: vec![0, 1], high: vec![0, 7], axes: 2 };
        let sets = vec![TermSet::One(Vec::new()), TermSet::Range(vec![1], vec![2, 0]), region];
        let search = TermSearch(vec![TermClause { sets, minimum: 2 }, TermClause { sets: Vec::new(), minimum: 1 }]);
        assert_eq!(TermSearch::from_bound(&search.to_bound()), Some(search));
        assert_eq!(TermSearch::from_bound(&Bound::Included(vec![Value::Bytea(vec![1])])), None);
    }
}
