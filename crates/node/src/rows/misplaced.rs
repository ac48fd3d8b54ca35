//! Finds the rows of a replica that do not belong to its fragment. The site performs the check if it supports that.
//! Otherwise this module checks the rows one by one.
//!
//! Invariant: a row's fragment is determined only by the table's definition and, for derived tables, by the location of
//! the parent row in the same snapshot.

use super::references::KeyComparison;
use crate::rows::scan_columns;
use atoll_model::{Error, FragmentBounds, Result, Value};
use atoll_ports::digest::write_canonical;
use atoll_ports::site::{Branch, Misplaced, PlacementCheck, Replica};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use std::collections::HashMap;
use std::sync::Arc;

/// Number of concurrent parent lookups, which pipelines the requests to the site.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// Maximum number of cached parent lookups. The cache is cleared when it is full.
const MAX_CACHED_PARENTS: usize = 100_000;

/// A replica of the parent fragment with which a derived fragment is co-located.
pub(crate) struct ParentReplica {
    pub(crate) replica: Replica,
    pub(crate) branch: Arc<dyn Branch>,
    pub(crate) comparison: KeyComparison,
}

/// Returns the rows of a replica that do not belong to its fragment. `parent` is required for fragments that are
/// derived from the location of a parent row.
pub(crate) async fn find_misplaced(
    replica: &Replica,
    branch: &dyn Branch,
    parent: Option<ParentReplica>,
) -> Result<Option<Misplaced>> {
    match branch.misplaced(replica).await? {
        PlacementCheck::AllPlaced => Ok(None),
        PlacementCheck::SomeMisplaced(misplaced) => Ok(Some(misplaced)),
        PlacementCheck::Unknown => check_each_row(replica, branch, parent).await,
    }
}

async fn check_each_row(
    replica: &Replica,
    branch: &dyn Branch,
    parent: Option<ParentReplica>,
) -> Result<Option<Misplaced>> {
    let table = &replica.table;
    let missing_fragment = || Error::internal(format!("table \"{}\" has no fragment {}", table.name, replica.fragment));
    let position = table.fragment_position(replica.fragment).ok_or_else(missing_fragment)?;
    let mut parent_lookup = match (&table.fragments[position].bounds, parent) {
        (FragmentBounds::All, _) => return Ok(None),
        (FragmentBounds::Derived(_), Some(parent)) => Some(ParentLookup { parent, cache: HashMap::new() }),
        (FragmentBounds::Derived(_), None) => {
            return Err(Error::internal("a derived fragment cannot be checked without its parent"));
        }
        _ => None,
    };
    let key = table.key_positions();
    let fragmentation_key = table.placement_positions();
    let mut misplaced: Option<Misplaced> = None;
    let mut rows = scan_columns(branch, replica, None, &[key.clone(), fragmentation_key].concat())?;
    while let Some(chunk) = rows.try_next().await? {
        if let Some(parent_lookup) = &mut parent_lookup {
            parent_lookup.look_up(replica, chunk.iter().filter_map(|values| values.get(key.len()))).await?;
        }
        for values in chunk {
            let (key, fragmentation_key) = values.split_at(key.len());
            let belongs = match &parent_lookup {
                Some(parent_lookup) => {
                    fragmentation_key.first().is_some_and(|value| parent_lookup.has_parent(replica, value))
                }
                None => table.place_key(&fragmentation_key.iter().collect::<Vec<_>>()) == Some(position),
            };
            if !belongs {
                let first = || Misplaced { rows: 0, key: key.to_vec(), fragmentation_key: fragmentation_key.to_vec() };
                misplaced.get_or_insert_with(first).rows += 1;
            }
        }
    }
    Ok(misplaced)
}

/// Determines which values have a parent row in the fragment.
struct ParentLookup {
    parent: ParentReplica,
    /// Cached results, keyed by the value's canonical text.
    cache: HashMap<Vec<u8>, bool>,
}

impl ParentLookup {
    fn cache_key(replica: &Replica, value: &Value) -> Vec<u8> {
        let mut cache_key = vec![];
        let ty = replica.table.fragmentation_positions().first().map(|position| &replica.table.columns[*position].ty);
        write_canonical(ty.map(|ty| (ty, value)), &mut cache_key);
        cache_key
    }

    /// Looks up the values that are not cached.
    async fn look_up(&mut self, replica: &Replica, values: impl Iterator<Item = &Value>) -> Result<()> {
        if self.cache.len() >= MAX_CACHED_PARENTS {
            self.cache.clear();
        }
        let mut uncached: HashMap<Vec<u8>, &Value> =
            values.map(|value| (Self::cache_key(replica, value), value)).collect();
        uncached.retain(|cache_key, value| !value.is_null() && !self.cache.contains_key(cache_key));
        let ParentReplica { replica, branch, comparison } = &self.parent;
        let lookup = |(cache_key, value): (Vec<u8>, &Value)| -> BoxFuture<'_, Result<(Vec<u8>, bool)>> {
            let key = comparison.convert(std::slice::from_ref(value), &replica.table, &replica.table.key);
            let replica = replica.clone();
            let branch = branch.clone();
            async move {
                let Some(key) = key else { return Ok((cache_key, false)) };
                Ok((cache_key, branch.get(&replica, &key).await?.is_some()))
            }
            .boxed()
        };
        let lookups: Vec<_> = uncached.into_iter().map(lookup).collect();
        let results: Vec<_> = stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS).try_collect().await?;
        self.cache.extend(results);
        Ok(())
    }

    fn has_parent(&self, replica: &Replica, value: &Value) -> bool {
        self.cache.get(&Self::cache_key(replica, value)).copied().unwrap_or(false)
    }
}
