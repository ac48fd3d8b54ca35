//! Plans the target fragments of a split, a merge or a salted key: their bounds, names and sites. The target fragments
//! are the new fragments that replace the source fragments. Salting spreads the rows of one hot key over several
//! fragments, called buckets.
//!
//! Invariants, except for a move, which names its site, for shards, which use the groups of their partition's locality,
//! and for a split that follows the table's [family](crate::Family):
//! - The first target fragment stays on the sites of the first source fragment.
//! - The rows of a fragment declared with `PARTITION OF` stay on the declared sites.
//! - Other targets use site sets that the table already uses. They therefore have as many replicas as the table's other
//!   fragments, on engines that can store the table.

use crate::catalog::apply::errors::{invalid, prerequisite_error};
use crate::catalog::apply::tables::columns::value_has_type;
use crate::catalog::apply::tables::fragments::check_hash;
use crate::catalog::objects::limits;
use crate::{
    Catalog, Error, ErrorKind, FragmentBounds, Fragmentation, RangeBound, RelationId, RelationNames, RepartitionOp,
    Result, SiteId, Table, Value, choose_name, compare_bounds,
};
use std::sync::Arc;

/// A repartition plan for the root of a group of co-located tables.
pub(super) struct RepartitionPlan {
    /// The positions of the source fragments.
    pub(crate) sources: Vec<usize>,
    pub(crate) targets: Vec<PlannedTarget>,
}

pub(super) struct PlannedTarget {
    pub(crate) bounds: FragmentBounds,
    pub(crate) name: TargetName,
    pub(crate) sites: Vec<SiteId>,
}

/// The naming rule for a target fragment.
#[derive(Clone, Copy)]
pub(super) enum TargetName {
    /// The name of the first source fragment.
    SameAsSource,
    /// The table name, followed by this prefix and the first unused number starting from the given one.
    Numbered(&'static str, u32),
    /// The first unused name of a shard.
    Shard,
}

/// The source positions and the target bounds and names, before sites are assigned.
type TargetLayout = (Vec<usize>, Vec<(FragmentBounds, TargetName)>);

pub(super) fn plan_repartition(
    catalog: &Catalog,
    table: &Table,
    operation: &RepartitionOp,
    down_sites: &[SiteId],
) -> Result<RepartitionPlan> {
    if table.fragmentation == Fragmentation::None && !matches!(operation, RepartitionOp::Move { .. }) {
        return Err(Error::unsupported(format!("cannot repartition unfragmented table \"{}\"", table.name))
            .hint("Only tables created with PARTITION BY or WITH (fragments = …) can be split."));
    }
    let position = |name: &str| catalog.placement().fragment_named(Some(&table.name), name).map(|(_, at)| at);
    let (sources, targets) = match operation {
        RepartitionOp::Split { fragment, at } => split(table, position(fragment)?, at.as_deref())?,
        RepartitionOp::Merge(a, b) => merge(table, position(a)?, position(b)?)?,
        RepartitionOp::Salt { key, buckets } => salt(catalog, table, key, *buckets)?,
        RepartitionOp::Unsalt(key) => unsalt(table, key)?,
        RepartitionOp::Move { fragment, to } => return plan_move(catalog, table, position(fragment)?, to),
        RepartitionOp::Spread(partition) => return plan_spread(catalog, table, position(partition)?),
    };
    if let Some(adopted) = sources.iter().map(|at| &table.fragments[*at]).find(|f| !f.adopted.is_empty()) {
        return Err(Error::unsupported(format!("fragment \"{}\" is an adopted table", adopted.name)).hint(
            "Use MOVE FRAGMENT to copy it into a table managed by Atoll, which can be split, merged and salted.",
        ));
    }
    let mut rest = table.clone();
    rest.fragments.retain(|f| sources.iter().all(|at| table.fragments[*at].id != f.id));
    limits::check("fragments in a table", rest.fragments.len() + targets.len() - 1, limits::MAX_FRAGMENTS)?;
    if let Some(partition) = table.fragments.parent(sources[0]) {
        rest = rest.level(Some(partition));
    }
    for (bounds, _) in &targets {
        // The halves of a regional fragment need no check, because the moduli of a region differ by powers of two.
        if let FragmentBounds::Hash { modulus, remainder } = bounds.own() {
            check_hash(&rest, &table.fragments[sources[0]].name, *modulus, *remainder)?;
        }
    }
    let family_groups = match operation {
        RepartitionOp::Split { .. } => catalog.families().groups_of_halves(table, &table.fragments[sources[0]]),
        _ => None,
    };
    let sites = match family_groups {
        Some(groups) => groups.into_iter().map(|group| vec![group]).collect(),
        None => choose_target_sites(catalog, table, sources[0], targets.len(), down_sites),
    };
    let targets = targets.into_iter().zip(sites).map(|((bounds, name), sites)| PlannedTarget { bounds, name, sites });
    Ok(RepartitionPlan { targets: targets.collect(), sources })
}

fn plan_move(catalog: &Catalog, table: &Table, source: usize, to: &str) -> Result<RepartitionPlan> {
    let fragment = &table.fragments[source];
    let site = catalog.placement().site_named(to)?;
    let name = &fragment.name;
    if fragment.replicas.contains(&site) {
        return Err(prerequisite_error(format!("fragment \"{name}\" already has a replica on site \"{to}\"")));
    }
    if fragment.replicas.len() > 1 {
        return Err(prerequisite_error(format!("the replicas of fragment \"{name}\" have changed concurrently")));
    }
    let (bounds, name) = unchanged_target(table, source);
    Ok(RepartitionPlan { sources: vec![source], targets: vec![PlannedTarget { bounds, name, sites: vec![site] }] })
}

fn plan_spread(catalog: &Catalog, table: &Table, source: usize) -> Result<RepartitionPlan> {
    let placement = catalog.placement();
    let partition = &table.fragments[source];
    let key = placement.key_within_partition(table, source);
    let is_in_default_group = matches!(partition.replicas[..], [site] if catalog.sites.is_default_group(site));
    let obstacles = [
        (!placement.has_declared_fragments(table), "It is not a partition."),
        (!partition.bounds.is_leaf_partition(), "It already has several fragments, which atoll.fragments lists."),
        (!is_in_default_group, "Only a partition in a default replica group can spread."),
        (key.is_empty(), "The primary key has no further column that can be hashed."),
    ];
    if let Some((_, reason)) = obstacles.into_iter().find(|(applies, _)| *applies) {
        let message = format!("splitting fragment \"{}\" is not supported", partition.name);
        return Err(Error::unsupported(message).detail(reason));
    }
    let locality = placement.locality_of(partition);
    let groups = placement.groups_in(locality.as_ref())?;
    let modulus = placement.shards_per_partition(locality.as_ref());
    limits::check("fragments in a table", table.fragments.len() + modulus as usize - 1, limits::MAX_FRAGMENTS)?;
    let bounds = partition.bounds.with_shard_key(key);
    let mut targets = vec![PlannedTarget { bounds, name: TargetName::SameAsSource, sites: partition.replicas.clone() }];
    for (remainder, group) in (0..modulus).zip(groups.into_iter().cycle()) {
        let bounds = FragmentBounds::Hash { modulus, remainder }.as_shard(partition.bounds.depth() + 1);
        targets.push(PlannedTarget { bounds, name: TargetName::Shard, sites: vec![group] });
    }
    Ok(RepartitionPlan { sources: vec![source], targets })
}

/// Chooses the sites of the target fragments. Where allowed, targets go to different sites to spread the load,
/// preferring those with the fewest fragments of the table.
fn choose_target_sites(
    catalog: &Catalog,
    table: &Table,
    first_source: usize,
    targets: usize,
    down_sites: &[SiteId],
) -> Vec<Vec<SiteId>> {
    let source_sites = &table.fragments[first_source].replicas;
    let mut sets: Vec<(&Vec<SiteId>, usize)> = vec![];
    let is_declared = table.fragments.iter().any(|f| is_declared_fragment(catalog, table, &f.name));
    let peers = match table.fragments.parent(first_source) {
        None if is_declared => 0..0,
        partition => table.fragments.descendants(partition),
    };
    for fragment in &table.fragments[peers] {
        match sets.iter_mut().find(|(sites, _)| **sites == fragment.replicas) {
            Some((_, fragments)) => *fragments += 1,
            None => sets.push((&fragment.replicas, 1)),
        }
    }
    sets.retain(|(sites, _)| *sites != source_sites && !sites.iter().any(|site| down_sites.contains(site)));
    let locality = |sites: &[SiteId]| sites.first().and_then(|site| catalog.sites.locality_of(*site));
    sets.retain(|(sites, _)| locality(sites) == locality(source_sites));
    sets.sort_by_key(|(_, fragments)| *fragments);
    let candidates = [source_sites].into_iter().chain(sets.iter().map(|(sites, _)| *sites));
    candidates.cycle().take(targets).cloned().collect()
}

/// Returns true if `fragment` was declared with `PARTITION OF` and therefore has its own relation name.
pub(super) fn is_declared_fragment(catalog: &Catalog, table: &Table, fragment: &str) -> bool {
    catalog.fragment(table.name.sibling(fragment)).is_some_and(|(owner, _)| owner.id == table.id)
}

fn salt(catalog: &Catalog, table: &Table, key: &[Value], buckets: u32) -> Result<TargetLayout> {
    if table.region_column().is_some() {
        return Err(Error::unsupported("salting a key of a table with a region column is not supported"));
    }
    let (base_position, old_buckets) = locate_key(table, key)?;
    if !(2..=limits::MAX_BUCKETS).contains(&buckets) {
        return Err(invalid(format!("number of buckets must be between 2 and {}", limits::MAX_BUCKETS)));
    }
    if old_buckets.len() == buckets as usize {
        return Err(prerequisite_error(format!("the key is already salted into {buckets} buckets")));
    }
    if table.fragments[base_position].bounds == FragmentBounds::Default {
        return Err(Error::unsupported("salting a key of the default fragment is not supported")
            .hint("Create a separate fragment for the key first."));
    }
    // The buckets of directly derived tables get the same key, and an integer column may have another width.
    let is_direct = |t: &&Arc<Table>| matches!(t.fragmentation, Fragmentation::Derived { direct: true, .. });
    catalog
        .placement()
        .co_located_tables(table.id)
        .iter()
        .filter(is_direct)
        .try_for_each(|child| check_values(child, key, 1))?;
    let has_many_rows_per_key =
        |t: &Table| t.key_positions().iter().any(|position| !t.fragmentation_positions().contains(position));
    if !catalog
        .placement()
        .co_located(table.id)
        .iter()
        .filter_map(|id| catalog.tables.get(id))
        .any(|t| has_many_rows_per_key(t))
    {
        return Err(invalid(format!(
            "cannot salt a key of table \"{}\" because each key has only one row",
            table.name
        ))
        .detail("Salting distributes rows by the primary key columns outside the partition key, and there are none."));
    }
    let bucket =
        |bucket| (FragmentBounds::Bucket { key: key.to_vec(), buckets, bucket }, TargetName::Numbered("bucket_", 0));
    let buckets = (0..buckets).map(bucket);
    Ok(match old_buckets.is_empty() {
        true => (vec![base_position], [unchanged_target(table, base_position)].into_iter().chain(buckets).collect()),
        false => (old_buckets, buckets.collect()),
    })
}

/// Chooses the name of a target fragment in one of the co-located tables, avoiding the names in `siblings`.
pub(super) fn choose_target_name(
    names: &RelationNames,
    table: &Table,
    sources: &[usize],
    name: TargetName,
    siblings: &[String],
) -> String {
    let (prefix, mut number) = match name {
        TargetName::SameAsSource => return table.fragments[sources[0]].name.clone(),
        TargetName::Numbered(prefix, number) => (prefix, number),
        TargetName::Shard if matches!(table.fragmentation, Fragmentation::Derived { .. }) => ("shard_", 0),
        TargetName::Shard => return table.unused_shard_names().find(|own| !siblings.contains(own)).unwrap_or_default(),
    };
    let prefix = match table.fragments[sources[0]].bounds.region() {
        Some(region) => format!("{region:.40}_").replace('-', "_"),
        None => prefix.to_owned(),
    };
    let is_kept_name = |name: &str| {
        table.fragments.iter().enumerate().any(|(position, f)| f.name == name && !sources.contains(&position))
    };
    loop {
        let name = choose_name(&table.name, "", &format!("{prefix}{number}"), |_| false);
        if !names.contains_key(&table.name.sibling(&name)) && !is_kept_name(&name) && !siblings.contains(&name) {
            return name;
        }
        number = number.wrapping_add(1);
    }
}

fn unchanged_target(table: &Table, position: usize) -> (FragmentBounds, TargetName) {
    (table.fragments[position].bounds.clone(), TargetName::SameAsSource)
}

fn split(table: &Table, source: usize, split_key: Option<&[Value]>) -> Result<TargetLayout> {
    let name = &table.fragments[source].name;
    let bounds = &table.fragments[source].bounds;
    let targets = match (bounds.own(), split_key) {
        (FragmentBounds::Regional { .. }, _) if table.has_one_fragment_per_region() => {
            return Err(prerequisite_error(format!("table \"{}\" has not spread within its regions", table.name))
                .hint("Use ALTER TABLE … SET (fragments = …) to give it several fragments in each region."));
        }
        (
            FragmentBounds::Hash { modulus: half, remainder }
            | FragmentBounds::Regional { modulus: half, remainder, .. },
            None,
        ) => {
            let Some(modulus) = half.checked_mul(2) else {
                return Err(Error::new(
                    ErrorKind::ProgramLimit,
                    format!("fragment \"{name}\" already has the maximum modulus"),
                ));
            };
            let hash = |remainder| match bounds.region() {
                Some(region) => FragmentBounds::Regional { region: region.to_owned(), modulus, remainder },
                None if bounds.is_shard() => FragmentBounds::Hash { modulus, remainder }.as_shard(bounds.depth()),
                None => FragmentBounds::Hash { modulus, remainder },
            };
            let upper = if bounds.is_shard() { TargetName::Shard } else { TargetName::Numbered("", remainder + half) };
            vec![(hash(*remainder), TargetName::SameAsSource), (hash(remainder + half), upper)]
        }
        (FragmentBounds::Hash { .. } | FragmentBounds::Regional { .. }, Some(_)) => {
            return Err(invalid(format!("cannot split hash fragment \"{name}\" at a key")).hint("Omit the AT clause."));
        }
        (FragmentBounds::Range { from, to }, Some(split_key)) => {
            check_values(table, split_key, 1)?;
            let mut split_bound: Vec<RangeBound> = split_key.iter().cloned().map(RangeBound::Value).collect();
            split_bound.resize(from.len(), RangeBound::Min);
            if compare_bounds(from, &split_bound).is_ge() || compare_bounds(&split_bound, to).is_ge() {
                return Err(invalid(format!("split key is out of range for fragment \"{name}\""))
                    .detail("The key must be above the fragment's lower bound and below its upper bound."));
            }
            let lower = FragmentBounds::Range { from: from.clone(), to: split_bound.clone() };
            let upper = FragmentBounds::Range { from: split_bound, to: to.clone() };
            vec![(lower, TargetName::SameAsSource), (upper, TargetName::Numbered("", table.fragments.len() as u32))]
        }
        (FragmentBounds::Range { .. }, None) => {
            return Err(prerequisite_error(format!("could not find a split key for fragment \"{name}\"")).hint(
                "Specify one with SPLIT FRAGMENT … AT (…). To distribute the rows of a single key, use \
ALTER TABLE … SALT KEY.",
            ));
        }
        (FragmentBounds::Bucket { .. }, _) => {
            return Err(Error::unsupported(format!("fragment \"{name}\" is a bucket, which cannot be split"))
                .hint("Use ALTER TABLE … SALT KEY to increase the number of buckets."));
        }
        _ => {
            return Err(Error::unsupported(format!("splitting fragment \"{name}\" is not supported"))
                .detail("Hash and range fragments can be split, but list and default fragments cannot."));
        }
    };
    Ok((vec![source], targets))
}

fn merge(table: &Table, a: usize, b: usize) -> Result<TargetLayout> {
    let one = &table.fragments[a];
    let other = &table.fragments[b];
    let in_order = one.bounds.merged_with(&other.bounds).map(|bounds| (vec![a, b], bounds));
    let Some((sources, bounds)) = in_order.or_else(|| Some((vec![b, a], other.bounds.merged_with(&one.bounds)?)))
    else {
        return Err(invalid(format!("fragments \"{}\" and \"{}\" cannot be merged", one.name, other.name)).detail(
            "Range fragments must be adjacent. Hash fragments must have the same modulus, and remainders that \
differ by half of it.",
        ));
    };
    Ok((sources, vec![(bounds, TargetName::SameAsSource)]))
}

fn unsalt(table: &Table, key: &[Value]) -> Result<TargetLayout> {
    let (base_position, buckets) = locate_key(table, key)?;
    if buckets.is_empty() {
        return Err(prerequisite_error(format!("the key is not salted in table \"{}\"", table.name)));
    }
    Ok(([base_position].into_iter().chain(buckets).collect(), vec![unchanged_target(table, base_position)]))
}

/// Returns the position of the fragment whose bounds contain `key`, and the positions of the key's buckets.
fn locate_key(table: &Table, key: &[Value]) -> Result<(usize, Vec<usize>)> {
    check_values(table, key, table.fragmentation_positions().len())?;
    let key: Vec<&Value> = key.iter().collect();
    let base_position = table.fragments.containing_fragment(&key);
    let base_position =
        base_position.ok_or_else(|| invalid(format!("no fragment of table \"{}\" found for the key", table.name)))?;
    Ok((base_position, table.fragments.buckets_of(&key)))
}

/// Checks that `values` is a valid prefix of the fragmentation key with at least `min_len` values.
fn check_values(table: &Table, values: &[Value], min_len: usize) -> Result<()> {
    let columns: Vec<_> =
        table.fragmentation_positions().into_iter().map(|position| &table.columns[position]).collect();
    if !(min_len..=columns.len()).contains(&values.len()) {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        return Err(invalid(format!(
            "wrong number of values: the partition key of table \"{}\" is ({})",
            table.name,
            names.join(", ")
        )));
    }
    match columns.iter().zip(values).find(|(column, value)| value.is_null() || !value_has_type(&column.ty, value)) {
        Some((column, _)) => {
            Err(invalid(format!("column \"{}\" requires a non-null value of type {}", column.name, column.ty)))
        }
        None => Ok(()),
    }
}

pub(super) fn abort_repartition(catalog: &mut Catalog, tables: &[RelationId]) {
    for id in tables {
        if let Some(table) = catalog.tables.get_mut(id).filter(|table| table.repartitioning.in_progress.is_some()) {
            Arc::make_mut(table).repartitioning.in_progress = None;
        }
    }
}
