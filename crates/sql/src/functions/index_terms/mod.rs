//! The terms that an inverted index stores for a row, and those that conditions on its keys require.
//!
//! A stored term starts with the position of its key. If an index has both cells and scalars, as for
//! `(room, during)`, each cell is stored a second time after a hash of the scalars, its *scope*. A search with all
//! scalars then reads only the cells of their rows.
//!
//! Invariants:
//! - A value that satisfies a condition has its terms. The reverse need not hold, so the condition is checked again.
//!   Test: `searches_find_every_value_that_satisfies_an_operator`.
//! - Terms are stored, and [derived](atoll_model::derived_values) again to remove their entries, so the terms of a value
//!   never change. Test: `stored_terms_do_not_change`.

mod cubes;
mod grid;
mod hash;
mod items;
mod json_path;
mod metric;
mod ranges;
mod shapes;
mod sort_keys;
#[cfg(test)]
mod tests;
mod trigrams;

pub use metric::Metric;

use super::Environment;
use super::terms::{Terms, intersect, thin_out};
use crate::catalog::TypeId;
use crate::types::{Datum, Extended, Type};
use atoll_model::term_search::{TermClause, TermSearch, TermSet};
use atoll_model::{Result, Value, packed};
use hash::Hash;
use std::collections::BTreeSet;

/// Marks the position of a key in a term with a scope.
const SCOPED: u8 = 0x80;

/// The terms of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TermKind {
    /// One for each part of the value: an element, a JSON key or scalar, a lexeme, a pair or a trigram.
    Items,
    /// The point of a grid whose coordinates are the bounds of a range or a shape.
    Cells,
    /// The sort key. Networks and paths are thus next to those that they contain.
    SortKey,
}

impl TermKind {
    /// Returns the length to which terms are cut.
    fn max_bytes(self) -> usize {
        if self == TermKind::SortKey { 1024 } else { 64 }
    }

    fn cut(self, term: &[u8]) -> &[u8] {
        &term[..term.len().min(self.max_bytes())]
    }

    /// Returns the terms of a value, which may repeat.
    pub(crate) fn terms_of(self, value: &Datum) -> Result<Vec<Vec<u8>>> {
        Ok(match (self, value) {
            (_, Datum::Null) => Vec::new(),
            (TermKind::Items, _) => items::of_value(value).into_iter().map(String::into_bytes).collect(),
            (TermKind::Cells, Datum::Range(value) | Datum::Multirange(value)) => vec![ranges::term(value)],
            (TermKind::Cells, Datum::Extended(Extended::Cube(cube))) => vec![cubes::term(cube)],
            (TermKind::Cells, _) => vec![shapes::term(value)],
            (TermKind::SortKey, _) => vec![sort_keys::term(value)?],
        })
    }
}

/// An operator that an inverted index serves, and the side on which it has the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TermOperator {
    test: Test,
    /// True if the other operand is an array of alternatives.
    is_any: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Test {
    Items(items::Test),
    Trigrams(trigrams::Test),
    Range(ranges::Test),
    Shape(shapes::Test),
    Cube(cubes::Test),
    SortKey(sort_keys::Test),
}

impl TermOperator {
    /// Returns the operator with this implementation, if it requires terms of a key at the position `side`. The
    /// operands of a comparison must have comparable sort keys.
    pub fn find(kind: TermKind, key: &Type, implementation: &str, side: usize) -> Option<TermOperator> {
        let ty = key.base();
        let is_text = matches!(ty.id, TypeId::TEXT | TypeId::VARCHAR | TypeId::BPCHAR | TypeId::NAME | TypeId::CITEXT);
        let is_range = ty.subtype().is_some() || ty.range().is_some();
        let test = match kind {
            TermKind::Items if is_text => Test::Trigrams(trigrams::Test::find(implementation, side)?),
            TermKind::Items => Test::Items(items::Test::find(ty, implementation, side)?),
            TermKind::Cells if is_range => Test::Range(ranges::Test::find(implementation, side)?),
            TermKind::Cells if ty.id == TypeId::CUBE => Test::Cube(cubes::Test::find(implementation, side)?),
            TermKind::Cells => Test::Shape(shapes::Test::find(implementation, side)?),
            TermKind::SortKey => Test::SortKey(sort_keys::Test::find(ty.id, implementation, side)?),
        };
        Some(TermOperator { test, is_any: false })
    }

    /// Returns the form `key operator ANY (array)`.
    pub fn for_any(self) -> TermOperator {
        TermOperator { is_any: true, ..self }
    }

    /// Returns true if the terms also hold when the operator receives the key in the lower case of any locale.
    pub fn ignores_case(self) -> bool {
        self.test == Test::Trigrams(trigrams::Test::Like)
    }

    /// Returns true if the terms are trigrams. A search reads many entries for each row that it finds.
    pub fn has_trigrams(self) -> bool {
        matches!(self.test, Test::Trigrams(_))
    }
}

/// Returns the terms that an operator requires of the key, given its other operand.
pub fn of_condition(operator: &TermOperator, operand: &Datum, environment: &dyn Environment) -> Terms {
    let of_value = |value: &Datum| match operator.test {
        _ if value.is_null() => Terms::NOTHING,
        Test::Items(test) => test.terms(value),
        Test::Trigrams(test) => test.terms(value, environment),
        Test::Range(test) => test.terms(value),
        Test::Shape(test) => test.terms(value),
        Test::Cube(test) => test.terms(value),
        Test::SortKey(test) => test.terms(value),
    };
    match operand {
        Datum::Array(array) if operator.is_any => Terms::any(array.elements().iter().map(of_value)),
        _ => of_value(operand),
    }
}

/// Returns the packed terms of a row, given the kind and the value of each key of the index.
///
/// # Errors
/// Those of [`Datum::append_key`].
pub fn pack(kinds: &[Option<TermKind>], keys: &[Datum]) -> Result<Value> {
    let mut stored = BTreeSet::new();
    let mut cells = Vec::new();
    let mut scalars = Vec::new();
    for (key, (kind, value)) in kinds.iter().zip(keys).enumerate() {
        let Some(kind) = *kind else { continue };
        for mut term in kind.terms_of(value)? {
            term.truncate(kind.max_bytes());
            stored.insert([&[key as u8], term.as_slice()].concat());
            match kind {
                TermKind::Items => {}
                TermKind::Cells => cells.push((key, term)),
                TermKind::SortKey => scalars.push(term),
            }
        }
    }
    if !scalars.is_empty() {
        let scope = scope(scalars.iter().map(Vec::as_slice));
        stored.extend(cells.into_iter().map(|(key, term)| [scoped_prefix(key, scope), term].concat()));
    }
    Ok(if stored.is_empty() { Value::Null } else { packed::pack(stored) })
}

/// Returns the search for conditions on the keys at some positions of an index, unless they allow all rows.
pub fn search(kinds: &[Option<TermKind>], conditions: &[(usize, &Terms)]) -> Option<TermSearch> {
    let mut keys = Vec::new();
    for (position, kind) in kinds.iter().enumerate() {
        let Some(kind) = *kind else { continue };
        let own = conditions.iter().filter(|(key, _)| *key == position);
        let clauses: Vec<TermClause> = own.flat_map(|(_, terms)| terms.clauses()).collect();
        let clauses = if kind == TermKind::Items { clauses } else { intersect(clauses) };
        keys.push(SearchedKey { position, kind, clauses });
    }
    let scope = required_scope(&keys);
    let mut stored = Vec::new();
    for SearchedKey { position, kind, clauses } in keys {
        let prefix = match (kind, scope) {
            (TermKind::Cells, Some(scope)) => scoped_prefix(position, scope),
            (TermKind::SortKey, Some(_)) => continue,
            _ => vec![position as u8],
        };
        for TermClause { sets, minimum } in clauses {
            let sets = sets.into_iter().map(|set| stored_set(&prefix, kind, set)).collect();
            stored.push(TermClause { sets, minimum });
        }
    }
    (!stored.is_empty()).then(|| TermSearch(thin_out(stored)))
}

/// The conditions on one key, before its terms get their stored form.
struct SearchedKey {
    position: usize,
    kind: TermKind,
    clauses: Vec<TermClause>,
}

impl SearchedKey {
    fn only_term(&self) -> Option<&[u8]> {
        let [TermSet::One(term)] = self.clauses.first()?.sets.as_slice() else { return None };
        Some(self.kind.cut(term))
    }
}

/// Returns the scope of the rows, if cells are searched and each scalar key has one value.
fn required_scope(keys: &[SearchedKey]) -> Option<Hash> {
    let has_cells = keys.iter().any(|key| key.kind == TermKind::Cells && !key.clauses.is_empty());
    let scalar_keys = keys.iter().filter(|key| key.kind == TermKind::SortKey);
    let scalars: Vec<&[u8]> = scalar_keys.map(SearchedKey::only_term).collect::<Option<_>>()?;
    (has_cells && !scalars.is_empty()).then(|| scope(scalars.into_iter()))
}

fn scope<'t>(scalars: impl Iterator<Item = &'t [u8]>) -> Hash {
    scalars.fold(Hash::EMPTY, Hash::with)
}

fn scoped_prefix(key: usize, scope: Hash) -> Vec<u8> {
    std::iter::once(SCOPED | key as u8).chain(scope.bytes()).collect()
}

/// Returns a set that has the stored form of each term in `set`.
fn stored_set(prefix: &[u8], kind: TermKind, set: TermSet) -> TermSet {
    let stored = |term: &[u8]| [prefix, kind.cut(term)].concat();
    match set {
        TermSet::One(term) => TermSet::One(stored(&term)),
        TermSet::Range(start, end) if end.len() <= kind.max_bytes() => TermSet::Range(stored(&start), stored(&end)),
        TermSet::Range(start, end) => TermSet::Range(stored(&start), [stored(&end), vec![0]].concat()),
        TermSet::Region { low, high, axes } => TermSet::Region { low: stored(&low), high: stored(&high), axes },
    }
}
