//! Turns the restrictions of a scan into key ranges of an index.
//!
//! Invariant: the ranges are ascending and disjoint, and cover every row that satisfies the restrictions.

use crate::read::{intersect_domains, narrow_domain};
use crate::row::tables::collated_keys;
use crate::row::tables::stored_table::StoredTable;
use crate::schema;
use atoll_model::{ColumnId, Domain, Value};
use atoll_ports::site::KeyRange;
use atoll_sql::algebra::{IndexKey, ROW_ADDRESS, Table};
use atoll_sql::eval::Restriction;
use atoll_sql::functions::index_terms;
use atoll_sql::types::Datum;
use std::cmp::Ordering;
use std::ops::Bound;

pub(super) type Domains = Vec<(ColumnId, Domain)>;

/// Returns the values that the restrictions allow in each column, as every site compares them.
pub(crate) fn domains(table: &StoredTable, restrictions: &[(usize, Restriction)]) -> Domains {
    let mut domains = crate::row_address::key_domains(&table.table, restrictions);
    let is_stored = |number: usize| number != ROW_ADDRESS && table.collated_key(number).is_none();
    for (number, restriction) in restrictions.iter().filter(|(number, _)| is_stored(*number)) {
        let column = table.restricted_column(*number);
        if (schema::is_searchable(column) || schema::is_exact_composite(column))
            && let Some((domain, _)) = domain(table, *number, restriction, schema::has_stored_order(column))
        {
            narrow_domain(&mut domains, column.id, domain);
        }
    }
    domains
}

/// Returns the stored values that a restriction allows. The flag is false if the domain also has others.
fn domain(table: &StoredTable, number: usize, restriction: &Restriction, is_ordered: bool) -> Option<(Domain, bool)> {
    let bound = |value: &Datum, is_inclusive: bool| {
        table.key_value(number, value).map(if is_inclusive { Bound::Included } else { Bound::Excluded })
    };
    let (lower, upper) = match restriction {
        Restriction::OneOf(values) => {
            let mut values: Vec<Value> = values.iter().filter_map(|value| table.key_value(number, value)).collect();
            values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
            values.dedup_by(|a, b| a.matches(b));
            return Some((Domain::Values(values), true));
        }
        Restriction::IsNull => {
            return Some((Domain::Values(Vec::from_iter(table.is_nullable(number).then_some(Value::Null))), true));
        }
        Restriction::IsNotNull => (Some(Bound::Unbounded), Some(Bound::Unbounded)),
        Restriction::Above(value, is_inclusive) if is_ordered => (bound(value, *is_inclusive), Some(Bound::Unbounded)),
        Restriction::Below(value, is_inclusive) if is_ordered => (Some(Bound::Unbounded), bound(value, *is_inclusive)),
        Restriction::StartsWith(prefix) if is_ordered => {
            let end = after_prefix(prefix).map_or(Some(Bound::Unbounded), |end| bound(&Datum::from(end), false));
            (bound(&Datum::from(prefix.as_str()), true), end)
        }
        _ => return None,
    };
    let is_exact = lower.is_some() && upper.is_some();
    Some((Domain::Range(lower.unwrap_or(Bound::Unbounded), upper.unwrap_or(Bound::Unbounded)), is_exact))
}

/// Returns the least text above all that start with a prefix, if there is one.
fn after_prefix(prefix: &str) -> Option<String> {
    let mut end = prefix.trim_end_matches(char::MAX).to_owned();
    let last = end.pop()?;
    end.extend((last..=char::MAX).nth(1));
    Some(end)
}

/// The ranges of one B-tree.
pub(super) struct Ranges {
    pub list: Vec<KeyRange>,
    /// The number of leading keys that have one value in each range.
    pub equalities: usize,
    /// True if the ranges search any key.
    pub is_bounded: bool,
    /// True if the ranges have only rows that satisfy all restrictions on the keys that were to be searched.
    pub is_exact: bool,
}

/// The combinations of values for the leading keys of a B-tree, in ascending order.
struct Prefixes {
    list: Vec<Vec<Value>>,
    /// The number of keys that have been appended.
    equalities: usize,
}

impl Prefixes {
    fn new(start: Vec<Value>) -> Self {
        Prefixes { list: vec![start], equalities: 0 }
    }

    /// Adds a key with ascending values. Returns false instead if that would make too many combinations.
    fn append(&mut self, values: &[Value], max_ranges: &dyn Fn() -> usize) -> bool {
        match values {
            [only] => self.list.iter_mut().for_each(|prefix| prefix.push(only.clone())),
            [_, _, ..] if self.list.len() * values.len() > max_ranges() => return false,
            _ => {
                let extensions =
                    self.list.iter().flat_map(|prefix| values.iter().map(move |value| extended(prefix, value)));
                self.list = extensions.collect();
            }
        }
        self.equalities += 1;
        true
    }

    /// Returns the ranges of all entries that start with a prefix.
    fn whole(self, is_exact: bool) -> Ranges {
        let range = |prefix: Vec<Value>| if prefix.is_empty() { KeyRange::ALL } else { KeyRange::prefix(prefix) };
        let list = self.list.into_iter().map(range).collect();
        Ranges { list, equalities: self.equalities, is_bounded: self.equalities > 0, is_exact }
    }

    /// Returns the ranges in which the next key is within some bounds.
    fn bounded(self, lower: &Bound<Value>, upper: &Bound<Value>, is_exact: bool) -> Ranges {
        let key = |value: &Value| vec![value.clone()];
        let suffix = KeyRange { lower: lower.as_ref().map(key), upper: upper.as_ref().map(key) };
        let list = self.list.iter().map(|prefix| suffix.with_prefix(prefix)).collect();
        Ranges { list, equalities: self.equalities, is_bounded: true, is_exact }
    }
}

/// Returns the ranges of a primary key that cover some [`domains`].
pub(super) fn of_primary_key(key: &[ColumnId], domains: &Domains, max_ranges: &dyn Fn() -> usize) -> Ranges {
    let mut prefixes = Prefixes::new(Vec::new());
    for column in key {
        let is_searched = match domains.iter().find(|(own, _)| own == column).map(|(_, domain)| domain) {
            Some(Domain::Values(values)) => !values.iter().any(Value::is_null) && prefixes.append(values, max_ranges),
            Some(Domain::Range(Bound::Unbounded, Bound::Unbounded)) | None => false,
            Some(Domain::Range(lower, upper)) => return prefixes.bounded(lower, upper, false),
        };
        if !is_searched {
            break;
        }
    }
    prefixes.whole(false)
}

/// The restrictions of a scan, together with those of one alternative.
pub(super) struct Restrictions<'r> {
    pub table: &'r StoredTable,
    pub lists: [&'r [(usize, Restriction)]; 2],
    /// Returns the number of ranges beyond which a list of values is not searched.
    pub max_ranges: &'r dyn Fn() -> usize,
}

impl Restrictions<'_> {
    /// Returns the ranges that start with `prefix`, and continue with values of `equalities` keys and perhaps a range.
    pub fn ranges(&self, prefix: Vec<Value>, keys: &[IndexKey], equalities: usize, has_range: bool) -> Ranges {
        let mut prefixes = Prefixes::new(prefix);
        let mut is_exact = true;
        for key in &keys[..equalities] {
            let Some((values, is_whole)) = self.points(key) else { break };
            if !prefixes.append(&values, self.max_ranges) {
                break;
            }
            is_exact &= is_whole;
        }
        let found = prefixes.equalities;
        let next = keys.get(found).filter(|_| has_range || found < equalities);
        match next.and_then(|key| self.range(key)) {
            Some((lower, upper, is_whole)) => {
                prefixes.bounded(&lower, &upper, is_exact && is_whole && found == equalities)
            }
            None => prefixes.whole(is_exact && next.is_none()),
        }
    }

    /// Returns a range of an inverted index that has each row with the required terms once, and possibly others.
    /// Returns `None` if the terms allow all rows, some of which may have no entry.
    pub fn term_range(&self, table: &Table, number: usize) -> Option<KeyRange> {
        let index = table.computed.indexes.iter().find(|index| index.terms_number() == Some(number))?;
        let conditions = self.on(number).filter_map(|restriction| match restriction {
            Restriction::Terms(key, terms) => Some((*key, terms)),
            _ => None,
        });
        let search = index_terms::search(&index.term_kinds(), &conditions.collect::<Vec<_>>())?;
        Some(KeyRange { lower: search.to_bound(), upper: Bound::Unbounded })
    }

    /// Returns the range that stands for a search of the vectors with this number, if there is one.
    pub fn vector_range(&self, number: usize) -> Option<KeyRange> {
        self.on(number).find_map(|restriction| match restriction {
            Restriction::Near(search) => Some(KeyRange { lower: search.to_bound(), upper: Bound::Unbounded }),
            _ => None,
        })
    }

    fn on(&self, number: usize) -> impl Iterator<Item = &Restriction> {
        self.lists.into_iter().flatten().filter(move |(own, _)| *own == number).map(|(_, restriction)| restriction)
    }

    /// Intersects the restrictions on one number. The flag is as for [`domain`].
    fn domain(&self, number: usize, is_ordered: bool) -> Option<(Domain, bool)> {
        let mut found: Option<Domain> = None;
        let mut is_exact = true;
        for restriction in self.on(number) {
            let own = domain(self.table, number, restriction, is_ordered);
            is_exact &= matches!(own, Some((_, true)));
            found = match (found, own) {
                (Some(earlier), Some((own, _))) => Some(intersect_domains(&earlier, &own)),
                (earlier, own) => earlier.or(own.map(|(own, _)| own)),
            };
        }
        Some((found?, is_exact))
    }

    /// Returns the values to search a key for. The flag is false if the restrictions exclude some of them.
    fn points(&self, key: &IndexKey) -> Option<(Vec<Value>, bool)> {
        let is_bytewise = key.column == key.sort_column;
        match self.domain(key.column, key.is_ordered && is_bytewise) {
            Some((Domain::Values(values), is_exact)) if is_bytewise => Some((values, is_exact)),
            _ if is_bytewise => None,
            Some((Domain::Values(strings), is_exact)) => {
                let locale = &self.table.collated_key(key.sort_column)?.locale;
                let values = strings.iter().map(|string| collated_keys::of_stored(locale, string).ok());
                let mut values: Vec<Value> = values.collect::<Option<_>>()?;
                values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
                Some((values, is_exact))
            }
            _ => match self.domain(key.sort_column, key.is_ordered)? {
                (Domain::Values(values), _) => Some((values, false)),
                (Domain::Range(..), _) => None,
            },
        }
    }

    /// Returns the bounds to search a key within, which exclude NULL. The flag is as for [`domain`].
    fn range(&self, key: &IndexKey) -> Option<(Bound<Value>, Bound<Value>, bool)> {
        let without_nulls = || {
            let excludes_null = self.on(key.column).any(|restriction| *restriction == Restriction::IsNotNull);
            excludes_null.then_some((Domain::Range(Bound::Unbounded, Bound::Unbounded), true))
        };
        let found = self.domain(key.sort_column, true).or_else(without_nulls).filter(|_| key.is_ordered);
        let (Domain::Range(lower, mut upper), is_exact) = found? else { return None };
        if upper == Bound::Unbounded && self.table.is_nullable(key.sort_column) {
            upper = Bound::Excluded(Value::Null);
        }
        Some((lower, upper, is_exact))
    }
}

fn extended(prefix: &[Value], value: &Value) -> Vec<Value> {
    [prefix, std::slice::from_ref(value)].concat()
}

/// Divides the range of a whole prefix into the entries that have a value in the next key, and those that have NULL.
pub(super) fn split_at_null(range: &KeyRange) -> [KeyRange; 2] {
    let prefix = match &range.lower {
        Bound::Included(prefix) => prefix.as_slice(),
        _ => &[],
    };
    let values = KeyRange { lower: Bound::Unbounded, upper: Bound::Excluded(vec![Value::Null]) };
    [values.with_prefix(prefix), KeyRange::prefix(extended(prefix, &Value::Null))]
}

/// Returns true if `next` has the entries of one integer, and `earlier` ends with those of the integer before it.
pub(super) fn are_adjacent(earlier: &KeyRange, next: &KeyRange) -> bool {
    let (Bound::Included(end), Bound::Included(start)) = (&earlier.upper, &next.lower) else { return false };
    let (Some((last, prefix)), Some((first, next_prefix))) = (end.split_last(), start.split_last()) else {
        return false;
    };
    let is_successor = match (last, first) {
        (Value::Int4(last), Value::Int4(first)) => last.checked_add(1) == Some(*first),
        (Value::Int8(last), Value::Int8(first)) => last.checked_add(1) == Some(*first),
        _ => false,
    };
    is_successor && prefix == next_prefix && next.lower == next.upper
}

/// Returns ascending and disjoint ranges with the same entries. All their values must be comparable.
pub(super) fn merged(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.retain(|range| Edge::start(range).compare(Edge::end(range)).is_lt());
    ranges.sort_by(|a, b| Edge::start(a).compare(Edge::start(b)));
    let mut merged: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match merged.last_mut().filter(|last| Edge::start(&range).compare(Edge::end(last)).is_le()) {
            Some(last) if Edge::end(&range).compare(Edge::end(last)).is_gt() => last.upper = range.upper,
            Some(_) => {}
            None => merged.push(range),
        }
    }
    merged
}

/// A place between the entries of an index: before or after all that start with some values.
#[derive(Clone, Copy)]
struct Edge<'v> {
    values: &'v [Value],
    side: Ordering,
}

impl<'v> Edge<'v> {
    fn start(range: &'v KeyRange) -> Self {
        Edge::of(&range.lower, Ordering::Less)
    }

    fn end(range: &'v KeyRange) -> Self {
        Edge::of(&range.upper, Ordering::Greater)
    }

    fn of(bound: &'v Bound<Vec<Value>>, outside: Ordering) -> Self {
        match bound {
            Bound::Included(values) => Edge { values, side: outside },
            Bound::Excluded(values) => Edge { values, side: outside.reverse() },
            Bound::Unbounded => Edge { values: &[], side: outside },
        }
    }

    fn compare(self, other: Edge<'_>) -> Ordering {
        let values = |(a, b): (&Value, &Value)| a.compare(b).unwrap_or_else(|| a.is_null().cmp(&b.is_null()));
        let common = self.values.iter().zip(other.values).map(values).find(|ordering| ordering.is_ne());
        common.unwrap_or(match self.values.len().cmp(&other.values.len()) {
            Ordering::Less => self.side,
            Ordering::Equal => self.side.cmp(&other.side),
            Ordering::Greater => other.side.reverse(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(range: &KeyRange, entry: &[Value]) -> bool {
        let place = Edge { values: entry, side: Ordering::Equal };
        Edge::start(range).compare(place).is_lt() && place.compare(Edge::end(range)).is_lt()
    }

    #[test]
    fn merged_ranges_have_each_entry_once_and_in_order() {
        let values = [Value::Int4(1), Value::Int4(2), Value::Null];
        let entries: Vec<Vec<Value>> =
            values.iter().flat_map(|a| values.iter().map(|b| vec![a.clone(), b.clone()])).collect();
        let keys = entries.iter().cloned().chain(values.iter().map(|value| vec![value.clone()]));
        let bounds =
            keys.flat_map(|key| [Bound::Included(key.clone()), Bound::Excluded(key)]).chain([Bound::Unbounded]);
        let bounds: Vec<Bound<Vec<Value>>> = bounds.collect();
        let range = |n: usize| KeyRange {
            lower: bounds[n % bounds.len()].clone(),
            upper: bounds[n / bounds.len() % bounds.len()].clone(),
        };
        for n in 0..5000 {
            let ranges = vec![range(n), range(n * 7 + 3), range(n * 31 + n / 625)];
            let expected: Vec<&Vec<Value>> =
                entries.iter().filter(|entry| ranges.iter().any(|own| contains(own, entry))).collect();
            let mut found: Vec<&Vec<Value>> = Vec::new();
            for own in merged(ranges.clone()) {
                found.extend(entries.iter().filter(|entry| contains(&own, entry)));
            }
            assert_eq!(found, expected, "{ranges:?}");
        }
    }

    #[test]
    fn only_consecutive_integers_with_one_prefix_are_adjacent() {
        let range = |prefix: i32, last: i32| KeyRange::prefix(vec![Value::Int4(prefix), Value::Int4(last)]);
        assert!(are_adjacent(&range(1, 7), &range(1, 8)));
        assert!(!are_adjacent(&range(1, 7), &range(1, 9)));
        assert!(!are_adjacent(&range(1, 7), &range(2, 8)));
        assert!(!are_adjacent(&range(1, i32::MAX), &range(1, i32::MIN)));
    }

    #[test]
    fn prefix_ends_before_the_next_text() {
        assert_eq!(after_prefix("ab").as_deref(), Some("ac"));
        assert_eq!(after_prefix("a\u{d7ff}").as_deref(), Some("a\u{e000}"));
        assert_eq!(after_prefix("a\u{10ffff}").as_deref(), Some("b"));
        assert_eq!(after_prefix("\u{10ffff}"), None);
    }
}
