//! The values of range and multirange types. A range is a multirange with at most one span.
//!
//! Invariant: spans are not empty, are in ascending order, and neither overlap nor touch. For the built-in ranges of
//! integers and dates, a finite lower bound is inclusive and a finite upper bound is exclusive.

use super::{Date, Datum, Type};
use crate::catalog::TypeId;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::cmp::Ordering;
use std::sync::Arc;

/// A position just before or just after a value, or at one end of all values. Lower and upper bounds thus compare
/// alike: `[3,` and `,3)` are both the position before 3.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    /// NULL at the ends.
    pub value: Datum,
    is_after: bool,
    /// Compares bytewise as the positions do.
    pub key: Vec<u8>,
}

impl Cut {
    fn new(value: Datum, is_after: bool) -> Result<Cut> {
        let mut key = Vec::new();
        if !value.is_null() {
            value.append_key(&mut key)?;
        }
        key.push(if is_after { u8::MAX } else { 0 });
        Ok(Cut { value, is_after, key })
    }

    /// Replaces the position after an integer or a date with the position before the next one.
    fn canonical(self) -> Result<Cut> {
        let overflow = |ty: TypeId| Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range"));
        let next = match self.value {
            _ if !self.is_after => return Ok(self),
            Datum::Int4(value) => Datum::Int4(value.checked_add(1).ok_or_else(|| overflow(TypeId::INT4))?),
            Datum::Int8(value) => Datum::Int8(value.checked_add(1).ok_or_else(|| overflow(TypeId::INT8))?),
            Datum::Date(date) if date.is_finite() => Datum::Date(Date::from_days(i64::from(date.days()) + 1)?),
            _ => return Ok(self),
        };
        Cut::new(next, false)
    }
}

impl PartialEq for Cut {
    fn eq(&self, other: &Cut) -> bool {
        self.key == other.key
    }
}

impl Eq for Cut {}

impl PartialOrd for Cut {
    fn partial_cmp(&self, other: &Cut) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Cut {
    fn cmp(&self, other: &Cut) -> Ordering {
        self.key.cmp(&other.key)
    }
}

/// The values between two cuts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Span {
    pub lower: Cut,
    pub upper: Cut,
}

impl Span {
    fn between(lower: &Cut, upper: &Cut) -> Option<Span> {
        (lower < upper).then(|| Span { lower: lower.clone(), upper: upper.clone() })
    }

    pub fn includes_lower(&self) -> bool {
        !self.lower.is_after && !self.lower.value.is_null()
    }

    pub fn includes_upper(&self) -> bool {
        self.upper.is_after && !self.upper.value.is_null()
    }

    pub fn size(&self) -> usize {
        [&self.lower, &self.upper].iter().map(|cut| size_of::<Cut>() + cut.value.size() + cut.key.len()).sum()
    }
}

/// A value of a range or multirange type.
#[derive(Clone, Debug, Default)]
pub struct Ranges(Arc<Vec<Span>>);

/// Tests for identity, as for [`Datum`].
impl PartialEq for Ranges {
    fn eq(&self, other: &Ranges) -> bool {
        let has_same_values = |(a, b): (&Span, &Span)| a.lower.value == b.lower.value && a.upper.value == b.upper.value;
        self.0 == other.0 && self.spans().iter().zip(other.spans()).all(has_same_values)
    }
}

impl Ranges {
    /// Creates a value of the range type `ty`. Each bound is a value, or NULL for none, and whether it is included.
    pub(crate) fn new(ty: &Type, lower: (Datum, bool), upper: (Datum, bool)) -> Result<Ranges> {
        let has_lower = !lower.0.is_null();
        let has_upper = !upper.0.is_null();
        if has_lower && has_upper && lower.0.compare(&upper.0)?.is_gt() {
            let message = "range lower bound must be less than or equal to range upper bound";
            return Err(Error::new(ErrorKind::DataException, message));
        }
        let mut lower = Cut::new(lower.0, has_lower && !lower.1)?;
        let mut upper = Cut::new(upper.0, !has_upper || upper.1)?;
        if ty.id != TypeId::RANGE && lower < upper {
            (lower, upper) = (lower.canonical()?, upper.canonical()?);
        }
        Ok(Ranges::of((lower < upper).then_some(Span { lower, upper })))
    }

    /// Collects spans that satisfy the invariant.
    pub(crate) fn of(spans: impl IntoIterator<Item = Span>) -> Ranges {
        Ranges(Arc::new(spans.into_iter().collect()))
    }

    /// Returns the union of any spans.
    pub(crate) fn union(mut spans: Vec<Span>) -> Result<Ranges> {
        spans.sort();
        spans.dedup_by(|next, kept| {
            let is_connected = next.lower <= kept.upper;
            if is_connected && next.upper >= kept.upper {
                std::mem::swap(&mut kept.upper, &mut next.upper);
            }
            is_connected
        });
        let union = Ranges(Arc::new(spans));
        check_value_size(union.size()).map(|()| union)
    }

    /// Returns the union of range values, which are read only while they are within the size limit.
    pub(super) fn collect(ranges: impl Iterator<Item = Result<Ranges>>) -> Result<Ranges> {
        let mut spans = Vec::new();
        let mut size = 0;
        for range in ranges {
            let range = range?;
            size += range.size();
            check_value_size(size)?;
            spans.extend_from_slice(range.spans());
        }
        Ranges::union(spans)
    }

    pub(crate) fn spans(&self) -> &[Span] {
        &self.0
    }

    /// Returns two values for each cut: its own, and whether the cut is after it.
    pub(super) fn to_cuts(&self) -> Vec<Datum> {
        let cuts = self.spans().iter().flat_map(|span| [&span.lower, &span.upper]);
        cuts.flat_map(|cut| [cut.value.clone(), Datum::Bool(cut.is_after)]).collect()
    }

    /// Undoes [`Ranges::to_cuts`].
    pub(super) fn from_cuts(cuts: &[Datum]) -> Result<Ranges> {
        let mut spans = Vec::new();
        for [lower, is_after_lower, upper, is_after_upper] in cuts.as_chunks::<4>().0 {
            let lower = Cut::new(lower.clone(), is_after_lower.get()?)?;
            spans.push(Span { lower, upper: Cut::new(upper.clone(), is_after_upper.get()?)? });
        }
        Ok(Ranges(Arc::new(spans)))
    }

    /// Returns the lowest and the highest cut, unless the value is empty.
    pub(crate) fn extent(&self) -> Option<(&Cut, &Cut)> {
        Some((&self.0.first()?.lower, &self.0.last()?.upper))
    }

    /// Returns the smallest range that contains this value.
    pub(crate) fn hull(&self) -> Ranges {
        Ranges::of(self.extent().and_then(|(lower, upper)| Span::between(lower, upper)))
    }

    fn overlapping<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = &'a Span> {
        let first = self.0.partition_point(|own| own.upper <= span.lower);
        self.0[first..].iter().take_while(move |own| own.lower < span.upper)
    }

    pub(crate) fn overlaps(&self, other: &Ranges) -> bool {
        other.0.iter().any(|span| self.overlapping(span).next().is_some())
    }

    fn covers(&self, span: &Span) -> bool {
        self.overlapping(span).next().is_some_and(|own| own.lower <= span.lower && span.upper <= own.upper)
    }

    pub(crate) fn contains(&self, other: &Ranges) -> bool {
        other.0.iter().all(|span| self.covers(span))
    }

    pub(crate) fn contains_value(&self, value: &Datum) -> Result<bool> {
        Ok(self.covers(&Span { lower: Cut::new(value.clone(), false)?, upper: Cut::new(value.clone(), true)? }))
    }

    pub(crate) fn intersection(&self, other: &Ranges) -> Ranges {
        Ranges::of(self.0.iter().flat_map(|own| {
            let common = move |span: &Span| Span::between((&span.lower).max(&own.lower), (&own.upper).min(&span.upper));
            other.overlapping(own).filter_map(common)
        }))
    }

    pub(crate) fn difference(&self, other: &Ranges) -> Ranges {
        let mut spans = Vec::new();
        for own in self.spans() {
            let mut start = &own.lower;
            for hole in other.overlapping(own) {
                spans.extend(Span::between(start, &hole.lower));
                start = &hole.upper;
            }
            spans.extend(Span::between(start, &own.upper));
        }
        Ranges::of(spans)
    }

    pub(super) fn append_key(&self, out: &mut Vec<u8>) {
        for span in self.spans() {
            out.push(1);
            out.extend(span.lower.key.iter().chain(&span.upper.key));
        }
        out.push(0);
    }

    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(Span::size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use crate::types::Settings;

    /// Returns the multirange of the bits that are set.
    fn of_bits(bits: u8) -> Result<Ranges> {
        let ty = Type::from(TypeId::INT4);
        let members = (0..8).filter(|bit| (bits >> bit) & 1 == 1).map(Datum::Int4);
        Ranges::collect(members.map(|bit| Ranges::new(&ty, (bit.clone(), true), (bit, true))))
    }

    #[test]
    fn operations_agree_with_those_of_sets() -> Result<()> {
        let sets = (0..64).map(of_bits).collect::<Result<Vec<_>>>()?;
        for (a, left) in sets.iter().enumerate() {
            for (b, right) in sets.iter().enumerate() {
                assert_eq!(Ranges::union([left.spans(), right.spans()].concat())?, sets[a | b]);
                assert_eq!(left.intersection(right), sets[a & b]);
                assert_eq!(left.difference(right), sets[a & !b]);
                assert_eq!((left.overlaps(right), left.contains(right)), (a & b != 0, a & b == b));
                let mut left_key = Vec::new();
                let mut right_key = Vec::new();
                left.append_key(&mut left_key);
                right.append_key(&mut right_key);
                assert_eq!(left_key.cmp(&right_key), left.spans().cmp(right.spans()));
            }
        }
        Ok(())
    }

    #[test]
    fn mutated_input_is_rejected_or_round_trips() -> Result<()> {
        const REPLACEMENTS: &[u8] = b"[](){},\"\\ e19\x00\x01\x02\x18\xff";
        let ty = Type::from(type_named("int4multirange").expect("a built-in type"));
        let settings = Settings::default();
        let text = r#"{ (,-1], empty, ["3",\5), (7,) }"#;
        let mut binary = Vec::new();
        Datum::parse(text, &ty, &settings)?.encode(&mut binary);
        let mut seed = 1_u32;
        let mut mutate = |input: &[u8]| {
            let mut bytes = input.to_vec();
            for _ in 0..2 {
                seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                bytes[(seed >> 20) as usize % input.len()] = REPLACEMENTS[(seed >> 8) as usize % REPLACEMENTS.len()];
            }
            bytes
        };
        for _ in 0..3000 {
            let parsed = Datum::parse(&String::from_utf8_lossy(&mutate(text.as_bytes())), &ty, &settings);
            for value in parsed.into_iter().chain(Datum::decode(&mutate(&binary), &ty, &settings)) {
                assert_eq!(Datum::parse(&value.to_text(&settings), &ty, &settings)?, value);
            }
        }
        Ok(())
    }
}
