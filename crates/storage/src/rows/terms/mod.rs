//! Searches an inverted index for the rows that satisfy a [`TermSearch`].
//!
//! The entries of one term are in the order of their rows, so clauses that list a few terms are merged as they are read
//! ([`intersection`]). Any other clause is read in the order of its terms ([`clause_scan`]). If that leaves several
//! sources of rows, the short ones are listed and intersected, and the others are ignored.
//!
//! Invariant: a scan returns each row that satisfies the search, and no row twice.
//! Test: `term_searches_return_each_matching_row_once`.

mod clause_scan;
mod cursor;
mod derived;
mod intersection;

use super::codec::{IndexCodec, TableCodec};
use super::key::key_prefix;
use super::large::LargeValues;
use super::row::corrupt;
use super::write::KEY_PREFIX_LEN;
use crate::kv::{Lookups, StoredValue, View};
use atoll_model::term_search::{TermClause, TermSearch};
use atoll_model::{ColumnMask, IndexId, KeyEncoding, Result, SqlType, derived_values, packed, probes};
use clause_scan::ClauseScan;
use cursor::TermEntries;
use fjall::Slice;
use intersection::Intersection;
use std::sync::Arc;

/// Maximum number of row keys that are listed from one source.
const MAX_LISTED_KEYS: usize = 8192;
/// The number of entries that are worth reading for the chance to avoid fetching one row.
const ENTRIES_PER_LISTED_KEY: usize = 8;

/// The rows that a search finds.
pub(super) struct TermScan {
    codec: Arc<TableCodec>,
    index: u16,
    view: View,
    rows: Lookups,
    values: LargeValues,
    fragment: u32,
    /// The position of the packed terms, if a row can have several for one key.
    terms: Option<usize>,
    source: Source,
}

/// Yields the keys of rows, without their prefix.
enum Source {
    Merged(Intersection),
    /// This yields a row once for each of its terms in the clause.
    Scanned(Box<ClauseScan>),
    Listed(std::vec::IntoIter<Vec<u8>>),
}

impl Source {
    fn all(entries: &TermEntries, search: &TermSearch) -> Vec<Source> {
        let (merged, scanned): (Vec<&TermClause>, Vec<&TermClause>) =
            search.0.iter().partition(|clause| intersection::can_merge(clause));
        let merged = (!merged.is_empty()).then(|| Source::Merged(Intersection::new(entries, &merged)));
        let scanned = scanned.into_iter().map(|clause| Source::Scanned(Box::new(ClauseScan::new(entries, clause))));
        merged.into_iter().chain(scanned).collect()
    }

    fn next_key(&mut self) -> Result<Option<Vec<u8>>> {
        match self {
            Source::Merged(intersection) => intersection.next_key(),
            Source::Scanned(scan) => scan.next_key(),
            Source::Listed(keys) => Ok(keys.next()),
        }
    }
}

impl TermScan {
    /// Starts the search, unless the index has no terms.
    pub(super) fn start(
        codec: &Arc<TableCodec>,
        index: &IndexCodec,
        view: &View,
        fragment: u32,
        search: &TermSearch,
    ) -> Result<Option<TermScan>> {
        let Some(position) = index.terms else { return Ok(None) };
        let entries = TermEntries::new(view, index.term_prefix(fragment), search);
        let mut sources = Source::all(&entries, search);
        if sources.len() > 1 {
            sources = match intersect_short(sources)? {
                Some(keys) => vec![Source::Listed(keys.into_iter())],
                None => Source::all(&entries, search),
            };
        }
        let definition = codec.table.index(IndexId(index.id)).and_then(|own| own.definition.as_deref());
        let has_single_terms = definition.is_some_and(|definition| {
            definition.keys.iter().all(|key| matches!(key.encoding, KeyEncoding::Cells | KeyEncoding::SortTerm))
        });
        Ok(sources.into_iter().next().map(|source| TermScan {
            codec: codec.clone(),
            index: index.id,
            view: view.clone(),
            rows: Lookups::new(view.clone(), KEY_PREFIX_LEN),
            values: LargeValues::new(view),
            fragment,
            terms: (!has_single_terms).then_some(position),
            source,
        }))
    }

    /// Returns the storage key and the value of the next row.
    pub(super) fn next_row(&mut self) -> Result<Option<(Slice, StoredValue)>> {
        while let Some(key) = self.source.next_key()? {
            let mut row_key = key_prefix(self.fragment, 0);
            row_key.extend(key);
            let found = Slice::from(row_key.as_slice());
            let row = self.rows.get(row_key)?.ok_or_else(|| corrupt("index entry without row"))?;
            if !self.is_repeated(&row)? {
                return Ok(Some((found, row)));
            }
        }
        Ok(None)
    }

    /// Returns true if an earlier term has led to the row. The row's own terms tell, so no keys need to be kept.
    fn is_repeated(&mut self, row: &StoredValue) -> Result<bool> {
        let (Source::Scanned(scan), Some(position)) = (&self.source, self.terms) else { return Ok(false) };
        let codec = &self.codec;
        let mut terms = self.values.value_in(row.payload(), codec.slots[position].0, &SqlType::Bytea)?;
        // The row has a term, so it is NULL only if the row predates the column.
        if terms.is_null() || derived_values::is_marker(&terms) {
            let index = codec.index(self.index)?;
            let row = codec.decode_in(&self.view, row.payload(), ColumnMask::of(index.term_positions()))?;
            terms = index.terms_of(&row)?.into_owned();
        }
        Ok(packed::items(&terms).any(|term| scan.has_passed(term)))
    }
}

/// Reads the sources in turns, and intersects those that end soon enough. Returns `None` if none does.
fn intersect_short(sources: Vec<Source>) -> Result<Option<Vec<Vec<u8>>>> {
    let mut unfinished: Vec<(Source, Vec<Vec<u8>>)> = sources.into_iter().map(|source| (source, Vec::new())).collect();
    let mut common: Option<Vec<Vec<u8>>> = None;
    let mut limit = probes::threshold("rows: listed keys of a term", 2, MAX_LISTED_KEYS);
    let mut position = 0;
    while let Some((source, keys)) = unfinished.get_mut(position).filter(|(_, keys)| keys.len() < limit) {
        if let Some(key) = source.next_key()? {
            keys.push(key);
            position += 1;
        } else {
            let (_, mut keys) = unfinished.remove(position);
            keys.sort_unstable();
            keys.dedup();
            keys.retain(|key| common.as_ref().is_none_or(|others| others.binary_search(key).is_ok()));
            limit = limit.min(keys.len() * ENTRIES_PER_LISTED_KEY);
            common = Some(keys);
        }
        if position == unfinished.len() {
            position = 0;
        }
    }
    Ok(common)
}
