//! Chooses the shard key and the groups of a table that spreads, without I/O.
//!
//! A table joins the [family](Family) of a related table if it can. Otherwise it founds one, with the shortest key
//! whose values can fill the groups evenly. A sharded table is judged again, because it may have been sharded before it
//! had its rows or its primary key.
//!
//! Invariant: each further plan for a table has a shorter key, or a family with a smaller ID or more tables. A table is
//! therefore copied only a few times.

use crate::rows::Key;
use atoll_model::{
    Catalog, Family, FamilyId, FamilyMember, FragmentBounds, RelationId, Row, ShardKey, SiteId, SpreadPlan, Table,
    Value, hash_values,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// A key needs this many values for each group.
const MIN_VALUES_PER_GROUP: usize = 2;

/// The number of recent operations from which their keys are judged, and the share that one value may have of them.
const MIN_RECENT_KEYS: usize = 16;
const MAX_RECENT_SHARE: f64 = 0.5;

/// Fragments are assigned round-robin unless a group would get more than this percentage of its share.
const MAX_GROUP_PERCENT: usize = 120;

/// What is known about the values of a table.
#[derive(Clone, Copy)]
pub(super) struct Sample<'a> {
    /// Randomly chosen rows.
    pub(super) rows: &'a [Row],
    /// The values of the current shard key in recent operations, with their weights.
    pub(super) recent_keys: &'a [(Key, f64)],
}

/// A shard key for a table, and the family that it would join.
#[derive(Clone, Copy)]
pub(super) struct Choice<'a> {
    key: ShardKey<'a>,
    related: Option<FamilyMember<'a>>,
}

/// Plans for one catalog.
pub(super) struct SpreadPlanner<'a> {
    catalog: &'a Catalog,
    families: BTreeMap<FamilyId, Family<'a>>,
    /// The families that sharded tables follow: all but single small tables that are sharded by their whole key.
    established: BTreeSet<FamilyId>,
}

impl<'a> SpreadPlanner<'a> {
    /// `large` has the sharded tables with enough rows to judge their keys.
    pub(super) fn new(catalog: &'a Catalog, large: &BTreeSet<RelationId>) -> Self {
        let families = catalog.families().all();
        let is_established = |family: &Family<'_>| match family.members[..] {
            [only] => large.contains(&only.table.id) || !key_of(only).is_whole(),
            _ => true,
        };
        let established = families.iter().filter(|(_, family)| is_established(family)).map(|(id, _)| *id).collect();
        SpreadPlanner { catalog, families, established }
    }

    /// Returns the default groups that receive the new fragments of a table.
    fn groups(&self, table: &Table) -> Vec<SiteId> {
        let placement = self.catalog.placement();
        placement.groups_in(placement.locality_of_table(table).as_ref()).unwrap_or_default()
    }

    /// Returns the plan by which a table follows a related one, whatever its own size is.
    pub(super) fn follow(&self, table: &'a Table) -> Option<SpreadPlan> {
        let choice = self.joins(table).into_iter().next()?;
        self.join(choice.key, choice.related?)
    }

    /// Returns the keys that would be better than a table's current one, best first.
    pub(super) fn choices(&self, table: &'a Table) -> Vec<Choice<'a>> {
        let mut keys = self.catalog.shard_keys().candidates(table);
        keys.retain(|key| is_shorter(*key) && (!table.has_hidden_key() || self.has_relative(*key)));
        let mut choices = self.joins(table);
        choices.extend(keys.into_iter().map(|key| Choice { key, related: None }));
        choices
    }

    /// Returns the plan for the first of the `choices` that suits the sample.
    pub(super) fn choose(&self, choices: &[Choice<'a>], sample: Sample<'_>) -> Option<SpreadPlan> {
        choices.iter().find_map(|choice| {
            let hashes = row_hashes(choice.key, sample.rows);
            if !can_fill(&hashes, self.groups(choice.key.table).len()) {
                return None;
            }
            match choice.related {
                Some(related) => self.join(choice.key, related),
                None if has_hot_value(choice.key, sample.recent_keys) => None,
                None => self.found(choice.key, &hashes),
            }
        })
    }

    /// Returns the ways in which a table can join another family, shortest key first.
    fn joins(&self, table: &'a Table) -> Vec<Choice<'a>> {
        let own = self.catalog.families().member(table).map(|member| member.family);
        // Under `default_layout = 'spread'`, all tables start as families of one, and most stay small.
        let mut leading: Vec<&Family<'a>> = match own {
            None => self.families.values().collect(),
            Some(_) => self.established.iter().filter_map(|id| self.families.get(id)).collect(),
        };
        let locality = self.catalog.families().locality_of(table);
        leading.retain(|family| family.members.iter().all(|member| member.family.locality == locality));
        if leading.is_empty() {
            return vec![];
        }
        let is_better = |key: ShardKey<'_>, family: FamilyId| match own {
            Some(own) if key.columns == table.fragmentation.columns() => {
                family < own || !self.established.contains(&own)
            }
            Some(_) => is_shorter(key),
            None => true,
        };
        let join = |key: ShardKey<'a>| {
            let mut members = leading.iter().flat_map(|family| family.members.iter().copied());
            let related = members.find(|other| is_better(key, other.family) && key.is_related_to(key_of(*other)))?;
            Some(Choice { key, related: Some(related) })
        };
        self.catalog.shard_keys().candidates(table).into_iter().filter_map(join).collect()
    }

    /// Returns true if another table could follow one that is sharded by `key`.
    fn has_relative(&self, key: ShardKey<'a>) -> bool {
        let tables = self.catalog.tables().values();
        tables.flat_map(|other| self.catalog.shard_keys().candidates(other)).any(|other| other.is_related_to(key))
    }

    fn join(&self, key: ShardKey<'_>, related: FamilyMember<'_>) -> Option<SpreadPlan> {
        let family = self.families.get(&related.family)?;
        let fallback = *self.groups(key.table).first()?;
        let bounds = related.fragments.iter().map(|fragment| &fragment.bounds);
        let hashed = bounds.filter(|bounds| matches!(bounds, FragmentBounds::Hash { .. }));
        let fragments = hashed.map(|bounds| (bounds.clone(), family.group_of(bounds).unwrap_or(fallback))).collect();
        Some(SpreadPlan { key: key.columns.to_vec(), family: related.family.founder, fragments })
    }

    fn found(&self, key: ShardKey<'_>, hashes: &[u64]) -> Option<SpreadPlan> {
        let modulus = self.catalog.sites().spread_fragment_count()?;
        let mut weights = vec![0; modulus as usize];
        for hash in hashes {
            weights[(hash % u64::from(modulus)) as usize] += 1;
        }
        let bounds = (0..modulus).map(|remainder| FragmentBounds::Hash { modulus, remainder });
        let available = self.groups(key.table);
        let groups = assign(&weights, available.len()).into_iter().map(|group| available[group]);
        Some(SpreadPlan { key: key.columns.to_vec(), family: key.table.id, fragments: bounds.zip(groups).collect() })
    }
}

fn key_of(member: FamilyMember<'_>) -> ShardKey<'_> {
    ShardKey { table: member.table, columns: member.key }
}

/// Returns true if a key keeps more rows together than the table's current shard key.
fn is_shorter(key: ShardKey<'_>) -> bool {
    let current = ShardKey { columns: key.table.fragmentation.columns(), ..key };
    key.columns.len() < current.columns.len() || (current.is_whole() && key.table.has_hidden_key())
}

fn row_hashes(key: ShardKey<'_>, rows: &[Row]) -> Vec<u64> {
    let positions: Vec<usize> = key.columns.iter().filter_map(|column| key.table.position(*column)).collect();
    let hash = |row: &Row| hash_values(&Vec::from_iter(positions.iter().filter_map(|position| row.get(*position))));
    rows.iter().map(hash).collect()
}

/// Returns true if there are enough values, and none has more rows than a group's share.
fn can_fill(hashes: &[u64], groups: usize) -> bool {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for hash in hashes {
        *counts.entry(*hash).or_default() += 1;
    }
    groups > 0
        && counts.len() >= MIN_VALUES_PER_GROUP * groups
        && counts.values().all(|count| count * groups <= hashes.len())
}

/// Returns true if one value of a prefix of the current shard key has most of the recent operations, as the current
/// month would.
fn has_hot_value(key: ShardKey<'_>, recent_keys: &[(Key, f64)]) -> bool {
    if recent_keys.len() < MIN_RECENT_KEYS || !key.table.fragmentation.columns().starts_with(key.columns) {
        return false;
    }
    let mut weights: BTreeMap<u64, f64> = BTreeMap::new();
    for (values, weight) in recent_keys {
        let prefix: Vec<&Value> = values.iter().take(key.columns.len()).collect();
        *weights.entry(hash_values(&prefix)).or_default() += weight;
    }
    let total: f64 = weights.values().sum();
    weights.values().any(|weight| *weight > MAX_RECENT_SHARE * total)
}

/// Returns the group of each fragment, given its number of rows. Few values can hash unevenly. The heaviest fragments
/// then go to the lightest groups. Each group still gets its share of the fragments, or rebalancing would move them.
fn assign(weights: &[usize], groups: usize) -> Vec<usize> {
    let mut assigned: Vec<usize> = (0..weights.len()).map(|fragment| fragment % groups).collect();
    let total: usize = weights.iter().sum();
    let weight_in_turn = |group: usize| weights.iter().skip(group).step_by(groups).sum::<usize>();
    if (0..groups).all(|group| weight_in_turn(group) * groups * 100 <= total * MAX_GROUP_PERCENT) {
        return assigned;
    }
    let mut free = assigned.clone();
    let mut group_weights = vec![0; groups];
    let mut fragments: Vec<usize> = (0..weights.len()).collect();
    fragments.sort_by_key(|fragment| Reverse(weights[*fragment]));
    for fragment in fragments {
        let Some(slot) = (0..free.len()).min_by_key(|slot| group_weights[free[*slot]]) else { break };
        let group = free.remove(slot);
        group_weights[group] += weights[fragment];
        assigned[fragment] = group;
    }
    assigned
}
