//! Fragmentation and allocation: creates a table's fragments and assigns their replicas to sites.
//!
//! Invariants:
//! - Fragment bounds never overlap.
//! - Fragment `i` of a derived table corresponds to fragment `i` of its parent and has replicas on the same sites
//!   (derived horizontal fragmentation, Özsu & Valduriez section 2.1.1.2).
//! - If the column value alone determines the fragment (`direct`), a derived table has the same bounds as its parent,
//!   so its rows can be placed without reading the parent.

use super::adopt;
use super::columns::{check_indexable, derived_column_type, hashes_alike, value_has_type};
use crate::catalog::apply::errors::{check_all_serve, invalid};
use crate::catalog::objects::{limits, names};
use crate::{
    Allocation, Catalog, ColumnId, Error, ErrorKind, Fragment, FragmentBounds, FragmentId, Fragmentation, NamedObject,
    NewFragment, NewFragmentation, NewTable, RangeBound, RelationId, RelationName, Result, SiteId, Table, Value,
    compare_bounds,
};
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of levels of partitions.
const MAX_LEVELS: usize = 16;

/// Sets the fragmentation of a new table and creates its implicit fragments. Declared fragments are added later.
pub(super) fn fragment_table(
    catalog: &mut Catalog,
    table: &mut Table,
    new: &NewTable,
    allocation: &Allocation,
) -> Result<()> {
    let sites = resolve_allocation(catalog, allocation)?;
    if new.fragments.is_some() && !matches!(new.fragmentation, NewFragmentation::Default | NewFragmentation::Hash(_)) {
        return Err(invalid("option \"fragments\" is only valid for hash-fragmented tables"));
    }
    if new.adopted.is_some() && new.fragmentation != NewFragmentation::Replicated {
        return Err(table_definition_error("only an unfragmented table can be adopted as a whole")
            .hint("Adopt each fragment with CREATE TABLE … PARTITION OF … OPTIONS (table '…')."));
    }
    match &new.fragmentation {
        NewFragmentation::Default => {
            table.fragmentation = Fragmentation::Hash(table.key.clone());
            if allocation.may_spread {
                let database = catalog.schemas.database_of(table.name.schema());
                let home = catalog.placement().home_group(database, allocation.locality().as_ref())?;
                return hash_fragments(catalog, table, Some(1), &[home], 1);
            }
            hash_fragments(catalog, table, new.fragments, &sites, allocation.replicas)
        }
        NewFragmentation::Hash(columns) => {
            table.fragmentation = Fragmentation::Hash(key_columns(table, columns)?);
            check_partition_key(table)?;
            if new.fragments.is_some() {
                hash_fragments(catalog, table, new.fragments, &sites, allocation.replicas)
            } else {
                Ok(())
            }
        }
        NewFragmentation::Replicated => {
            let sites = if table.is_global() {
                catalog.global_tables().groups()?
            } else if allocation.sites.is_empty() {
                catalog.sites.default_sites_for_unfragmented(table)
            } else {
                sites
            };
            let adopted =
                adopt::resolve_adoption(catalog, table, new.adopted.as_deref(), &sites, !new.foreign_keys.is_empty())?;
            let fragment = Fragment {
                id: FragmentId(catalog.fresh_id()?),
                name: table.name.to_string(),
                bounds: FragmentBounds::All,
                replicas: sites,
                adopted,
                joining: Default::default(),
                stale_replicas: Default::default(),
                lost: false,
                original_id: None,
            };
            table.fragments.push(fragment);
            Ok(())
        }
        NewFragmentation::List(column) => {
            let columns = key_columns(table, std::slice::from_ref(column))?;
            table.fragmentation = Fragmentation::List(columns[0]);
            check_partition_key(table)
        }
        NewFragmentation::Range(columns) => {
            table.fragmentation = Fragmentation::Range(key_columns(table, columns)?);
            check_partition_key(table)
        }
        NewFragmentation::Derived { parent, column } => derive(catalog, table, new, parent, column),
    }
}

/// Validates an allocation and returns its sites, or the default sites if it specifies none.
pub(crate) fn resolve_allocation(catalog: &Catalog, allocation: &Allocation) -> Result<Vec<SiteId>> {
    if allocation.on_default_groups {
        return catalog.placement().groups_in(allocation.locality().as_ref());
    }
    let sites: Vec<SiteId> = if allocation.sites.is_empty() {
        catalog.sites.default_sites(allocation.replicas)
    } else {
        allocation.sites.clone()
    };
    if sites.iter().collect::<BTreeSet<_>>().len() < sites.len() {
        return Err(invalid("a site is specified more than once"));
    }
    if sites.is_empty() {
        return Err(Error::new(ErrorKind::UndefinedObject, "there is no embedded site")
            .hint("Create one with CREATE SITE, or specify sites using WITH (sites = '…')."));
    }
    if allocation.replicas == 0 || allocation.replicas as usize > sites.len() {
        return Err(invalid(format!("cannot place {} replicas on {} sites", allocation.replicas, sites.len()))
            .hint("\"replicas\" must be at least 1, and at most the number of sites."));
    }
    Ok(sites)
}

fn hash_fragments(
    catalog: &mut Catalog,
    table: &mut Table,
    count: Option<u32>,
    sites: &[SiteId],
    replicas: u32,
) -> Result<()> {
    // The cast cannot overflow, because there are at most `limits::MAX_SITES` sites.
    let modulus = count.unwrap_or(sites.len() as u32);
    if modulus == 0 || modulus as usize > limits::MAX_FRAGMENTS {
        return Err(invalid(format!("\"fragments\" must be between 1 and {}", limits::MAX_FRAGMENTS)));
    }
    for remainder in 0..modulus {
        table.fragments.push(Fragment {
            id: FragmentId(catalog.fresh_id()?),
            name: format!("{}_{remainder}", table.name),
            bounds: FragmentBounds::Hash { modulus, remainder },
            replicas: round_robin_sites(sites, remainder as usize, replicas),
            adopted: Default::default(),
            joining: Default::default(),
            stale_replicas: Default::default(),
            lost: false,
            original_id: None,
        });
    }
    Ok(())
}

fn derive(catalog: &mut Catalog, table: &mut Table, new: &NewTable, parent: &RelationName, column: &str) -> Result<()> {
    if *parent == table.name {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, "a table cannot be derived from itself"));
    }
    if !new.sites.is_empty() || new.replicas != 1 {
        return Err(invalid("cannot specify the placement of a derived table")
            .hint("A derived table uses its parent's sites. Omit \"sites\" and \"replicas\"."));
    }
    let parent = catalog.table_named(parent)?;
    if parent.is_global() {
        return Err(Error::unsupported(format!("cannot co-locate with global table \"{}\"", parent.name))
            .hint("Use a foreign key. A global table has a copy beside the rows of every default table."));
    }
    let declared = parent.without_shards();
    if declared.has_subpartitions() {
        let message = format!("cannot co-locate with table \"{}\", which has subpartitions", parent.name);
        return Err(Error::unsupported(message));
    }
    let id = table.bind(&[column.to_string()], |name| {
        Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in colocate_on does not exist"))
    })?[0];
    check_indexable(table, id)?;
    let (parent_column, direct) = referenced_parent_column(&declared, column).ok_or_else(|| {
        Error::new(
            ErrorKind::InvalidTableDefinition,
            format!("\"{}\" has neither a single fragmentation column nor a single-column primary key", parent.name),
        )
        .hint(match parent.region_column() {
            Some(_) => "Give the table a region_column, and a foreign key with ON UPDATE CASCADE that includes it.",
            None => "colocate_on must refer to the parent's fragmentation column or primary key.",
        })
    })?;
    if direct && parent.has_shards() {
        let message = format!("cannot co-locate with table \"{}\" by its partition key", parent.name);
        return Err(Error::unsupported(message).detail("One of its partitions has several fragments."));
    }
    let ty = |t: &Table, c: ColumnId| t.columns.iter().find(|x| x.id == c).map(|x| x.ty.clone());
    let types = ty(table, id).zip(ty(&parent, parent_column));
    let column_type = types.and_then(|(own, referenced)| {
        let may_differ = hashes_alike(&own, &referenced) && !(direct && has_typed_bounds(catalog, &parent));
        derived_column_type(own.clone(), referenced).or(may_differ.then_some(own))
    });
    let (Some(position), Some(column_type)) = (table.position(id), column_type) else {
        return Err(Error::new(
            ErrorKind::DatatypeMismatch,
            format!("type of column \"{column}\" does not match the referenced column of \"{}\"", parent.name),
        ));
    };
    table.columns[position].ty = column_type;
    if new.on_replica_down != Default::default() && new.on_replica_down != parent.on_replica_down {
        return Err(invalid("on_replica_down of a derived table must match that of its parent")
            .hint("Omit \"on_replica_down\"."));
    }
    table.on_replica_down = parent.on_replica_down;
    table.fragmentation = Fragmentation::Derived { parent: parent.id, column: id, parent_column, direct };
    check_all_serve(&parent)?;
    for fragment in &parent.fragments {
        let id = FragmentId(catalog.fresh_id()?);
        let derived = derived_fragment(&table.name, &parent.name, id, fragment, direct, table.fragments.len());
        table.fragments.push(derived);
    }
    Ok(())
}

/// CREATE TABLE … PARTITION OF
pub(crate) fn create_fragment(catalog: &mut Catalog, table: &RelationName, new: &NewFragment) -> Result<()> {
    names::check(&new.name)?;
    let mut table = (*catalog.table_named(table)?).clone();
    let find = |name: &str| table.fragments.position_of(name).ok_or_else(|| names::no_relation(name));
    let parent = new.parent.as_deref().map(find).transpose()?;
    let level = table.level(parent);
    if matches!(level.fragmentation, Fragmentation::None | Fragmentation::Derived { .. } | Fragmentation::Regional(_)) {
        let error = Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is not partitioned", level.name));
        return Err(match table.fragmentation {
            Fragmentation::Derived { .. } => {
                error.hint("A derived table follows its parent's fragmentation. Add the fragment to the parent.")
            }
            _ => error,
        });
    }
    catalog.names.check_unused(&table.name.sibling(&new.name))?;
    limits::check("fragments in a table", table.fragments.len(), limits::MAX_FRAGMENTS)?;
    let depth = parent.map_or(0, |parent| table.fragments[parent].bounds.depth() + 1);
    limits::check("levels of partitions", depth, MAX_LEVELS)?;
    check_bounds(&level, &new.name, &new.bounds)?;
    let key = new.key.as_ref().map(|key| subpartition_key(catalog, &table, key)).transpose()?;
    let inherited = parent.map(|parent| &table.fragments[parent].replicas);
    let inherited = inherited
        .filter(|sites| new.sites.is_empty() && sites.iter().any(|site| !catalog.sites.is_default_group(*site)));
    let locality = locality_of_new_fragment(catalog, &table, new)?;
    let replicas = if let Some(locality) = &locality {
        catalog.placement().check_locality(locality)?;
        vec![catalog.placement().home_group(catalog.schemas.database_of(table.name.schema()), Some(locality))?]
    } else if let Some(sites) = inherited {
        sites.clone()
    } else if new.sites.is_empty() {
        let allocation = catalog.allocations.get(&table.id).cloned().unwrap_or(Allocation::new(vec![], 1));
        round_robin_sites(&resolve_allocation(catalog, &allocation)?, table.fragments.len(), allocation.replicas)
    } else {
        let sites = catalog.placement().sites_named(&new.sites)?;
        resolve_allocation(catalog, &Allocation::new(sites, 1))?
    };
    let adopted =
        adopt::resolve_adoption(catalog, &table, new.adopted.as_deref(), &replicas, !table.foreign_keys.is_empty())?;
    let fragment = Fragment {
        id: FragmentId(catalog.fresh_id()?),
        name: new.name.clone(),
        bounds: new.bounds.clone(),
        replicas,
        adopted,
        joining: Default::default(),
        stale_replicas: Default::default(),
        lost: false,
        original_id: None,
    };
    catalog.names.insert(table.name.sibling(&new.name), NamedObject::Fragment(table.id));
    let listed = table.listed_columns(parent).into_iter().map(|column| column.id).collect();
    table.set_column_order(&new.name, listed);
    table.insert_partition(parent, fragment.clone(), key);
    let id = table.id;
    catalog.tables.insert(id, Arc::new(table));
    add_derived_fragments(catalog, id, &fragment)
}

/// Returns the locality of a new partition, unless it names its sites or belongs to no region.
pub(crate) fn locality_of_new_fragment(
    catalog: &Catalog,
    table: &Table,
    new: &NewFragment,
) -> Result<Option<crate::Locality>> {
    if !new.sites.is_empty() {
        return if new.regions.is_regional() { Err(super::regions::conflicting_options_error()) } else { Ok(None) };
    }
    let parent = new.parent.as_deref().and_then(|name| table.fragments.position_of(name));
    let inherited = parent.and_then(|parent| catalog.placement().locality_of(&table.fragments[parent]));
    super::regions::partition_locality(catalog.allocations.get(&table.id), inherited, &new.regions)
}

/// Adds a fragment that corresponds to the new `fragment` to each table derived from `parent`, recursively.
pub(crate) fn add_derived_fragments(catalog: &mut Catalog, parent: RelationId, fragment: &Fragment) -> Result<()> {
    let parent_name = catalog.tables.get(&parent).map(|t| t.name.to_string()).unwrap_or_default();
    for child in catalog.tags().derived_from(parent) {
        let mut table = (*child).clone();
        let Fragmentation::Derived { direct, .. } = table.fragmentation else { continue };
        let id = FragmentId(catalog.fresh_id()?);
        let derived = derived_fragment(&table.name, &parent_name, id, fragment, direct, table.fragments.len());
        table.fragments.push(derived.clone());
        let id = table.id;
        catalog.tables.insert(id, Arc::new(table));
        add_derived_fragments(catalog, id, &derived)?;
    }
    Ok(())
}

/// Looks up the columns of a partition key, which include the hidden columns of its expressions.
fn key_columns(table: &Table, names: &[String]) -> Result<Vec<ColumnId>> {
    let mut table = table.clone();
    table.columns.iter_mut().filter(|own| own.key_expression().is_some()).for_each(|own| own.hidden = false);
    table.bind(names, |name| {
        Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in partition key does not exist"))
    })
}

/// Binds the key of a partitioned fragment, and checks that its table can have one.
fn subpartition_key(catalog: &Catalog, table: &Table, key: &NewFragmentation) -> Result<Fragmentation> {
    let obstacles = [
        (catalog.topics.contains_key(&table.id), "It is a topic."),
        (!catalog.tags().derived_from(table.id).is_empty(), "Another table is co-located with it."),
        (table.fragments.are_salted(), "It has a salted key."),
        (table.repartitioning.auto, "It has the option auto_split."),
    ];
    if let Some((_, reason)) = obstacles.into_iter().find(|(applies, _)| *applies) {
        return Err(Error::unsupported(format!("table \"{}\" cannot have subpartitions", table.name)).detail(reason));
    }
    let key = match key {
        NewFragmentation::List(name) => Fragmentation::List(key_columns(table, std::slice::from_ref(name))?[0]),
        NewFragmentation::Range(names) => Fragmentation::Range(key_columns(table, names)?),
        NewFragmentation::Hash(names) => Fragmentation::Hash(key_columns(table, names)?),
        _ => return Err(table_definition_error("a partition can be partitioned only by list, range or hash")),
    };
    key.columns().iter().try_for_each(|column| check_indexable(table, *column))?;
    Ok(key)
}

/// Returns the parent column that the child's `column` refers to, and whether the value alone determines the fragment.
pub fn referenced_parent_column(parent: &Table, column: &str) -> Option<(ColumnId, bool)> {
    let fragmentation_column = match &parent.fragmentation {
        Fragmentation::List(c) | Fragmentation::Derived { column: c, direct: true, .. } => Some(*c),
        Fragmentation::Range(cs) | Fragmentation::Hash(cs) if cs.len() == 1 => cs.first().copied(),
        _ => None,
    };
    let key = match parent.key.as_slice() {
        [key] if !parent.has_hidden_key() => Some(*key),
        _ => None,
    };
    let is_same_name = |c: ColumnId| parent.columns.iter().any(|x| x.id == c && !x.hidden && x.name == column);
    let is_unfragmented = matches!(parent.fragmentation, Fragmentation::None);
    match (fragmentation_column, key) {
        // With a single fragment, every value maps to that fragment.
        (_, Some(key)) if is_unfragmented => Some((key, true)),
        (Some(fragmentation_column), Some(key)) if fragmentation_column == key => Some((fragmentation_column, true)),
        (Some(fragmentation_column), _) if is_same_name(fragmentation_column) => Some((fragmentation_column, true)),
        (_, Some(key)) => Some((key, false)),
        _ => None,
    }
}

pub(crate) fn derived_fragment(
    child: &str,
    parent: &str,
    id: FragmentId,
    parent_fragment: &Fragment,
    direct: bool,
    position: usize,
) -> Fragment {
    let name = match parent_fragment.name.strip_prefix(parent).and_then(|rest| rest.strip_prefix('_')) {
        Some(rest) => format!("{child}_{rest}"),
        None => format!("{child}_{position}"),
    };
    let bounds = if direct { parent_fragment.bounds.clone() } else { FragmentBounds::Derived(parent_fragment.id) };
    Fragment {
        id,
        name,
        bounds,
        replicas: parent_fragment.replicas.clone(),
        adopted: Default::default(),
        joining: Default::default(),
        stale_replicas: Default::default(),
        lost: false,
        original_id: None,
    }
}

/// Returns the replica sites of the fragment at `position`. Fragments are assigned round-robin, and further replicas go
/// to the following sites.
pub(crate) fn round_robin_sites(sites: &[SiteId], position: usize, replicas: u32) -> Vec<SiteId> {
    sites.iter().cycle().skip(position % sites.len()).take(replicas as usize).copied().collect()
}

pub(crate) fn check_partition_key(table: &Table) -> Result<()> {
    for position in table.fragmentation_positions() {
        check_indexable(table, table.columns[position].id)?;
    }
    Ok(())
}

fn overlap_error(new: &str, old: &str) -> Error {
    Error::new(ErrorKind::InvalidObjectDefinition, format!("partition \"{new}\" would overlap partition \"{old}\""))
}

fn table_definition_error(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidTableDefinition, message.into())
}

/// Checks that a new fragment's bounds are valid and do not overlap those of existing fragments.
///
/// # Errors
/// PostgreSQL's error for the same bounds.
pub fn check_bounds(table: &Table, name: &str, bounds: &FragmentBounds) -> Result<()> {
    let columns: Vec<_> = table.fragmentation_positions().into_iter().map(|p| &table.columns[p]).collect();
    let kind = match &table.fragmentation {
        Fragmentation::List(_) => "list",
        Fragmentation::Range(_) => "range",
        _ => "hash",
    };
    let type_error = |position: usize| {
        let column = columns.get(position).or(columns.last());
        let (name, ty) = column.map_or_else(Default::default, |c| (c.name.clone(), c.ty.to_string()));
        Error::new(
            ErrorKind::DatatypeMismatch,
            format!("specified value cannot be cast to type {ty} for column \"{name}\""),
        )
    };
    match (kind, bounds) {
        ("hash", FragmentBounds::Default) => {
            return Err(table_definition_error("a hash-partitioned table may not have a default partition"));
        }
        (_, FragmentBounds::Default) => {
            if let Some(other) = table.fragments.iter().find(|f| f.bounds == FragmentBounds::Default) {
                return Err(Error::new(
                    ErrorKind::InvalidObjectDefinition,
                    format!("partition \"{name}\" conflicts with existing default partition \"{}\"", other.name),
                ));
            }
        }
        ("list", FragmentBounds::List(values)) => {
            if values.is_empty() {
                return Err(Error::new(ErrorKind::Syntax, "a list partition must have at least one value"));
            }
            limits::check("values in a list partition", values.len() - 1, limits::MAX_LIST_VALUES)?;
            if values.iter().any(|v| !columns.first().is_some_and(|c| value_has_type(&c.ty, v))) {
                return Err(type_error(0));
            }
            for other in &table.fragments {
                if let FragmentBounds::List(other_values) = &other.bounds
                    && values.iter().any(|v| other_values.iter().any(|t| t.matches(v)))
                {
                    return Err(overlap_error(name, &other.name));
                }
            }
        }
        ("range", FragmentBounds::Range { from, to }) => {
            for (bound, word) in [(from, "FROM"), (to, "TO")] {
                if bound.len() != columns.len() {
                    return Err(table_definition_error(format!(
                        "{word} must specify exactly one value per partitioning column"
                    )));
                }
                check_range_bound(bound)?;
                for (position, value) in bound.iter().enumerate() {
                    if let RangeBound::Value(v) = value
                        && !value_has_type(&columns[position].ty, v)
                    {
                        return Err(type_error(position));
                    }
                }
            }
            if compare_bounds(from, to) != Ordering::Less {
                return Err(Error::new(
                    ErrorKind::InvalidObjectDefinition,
                    format!("empty range bound specified for partition \"{name}\""),
                )
                .detail("Specified lower bound is greater than or equal to upper bound."));
            }
            for other in &table.fragments {
                if let FragmentBounds::Range { from: f, to: t } = &other.bounds
                    && compare_bounds(from, t) == Ordering::Less
                    && compare_bounds(f, to) == Ordering::Less
                {
                    return Err(overlap_error(name, &other.name));
                }
            }
        }
        ("hash", FragmentBounds::Hash { modulus, remainder }) => check_hash(table, name, *modulus, *remainder)?,
        _ => return Err(table_definition_error(format!("invalid bound specification for a {kind} partition"))),
    }
    Ok(())
}

pub(crate) fn check_hash(table: &Table, name: &str, modulus: u32, remainder: u32) -> Result<()> {
    if modulus == 0 {
        return Err(table_definition_error("modulus for hash partition must be an integer value greater than zero"));
    }
    if remainder >= modulus {
        return Err(table_definition_error("remainder for hash partition must be less than modulus"));
    }
    for other in &table.fragments {
        let FragmentBounds::Hash { modulus: m, remainder: r } = other.bounds else { continue };
        let small = m.min(modulus);
        let large = m.max(modulus);
        if large % small != 0 {
            return Err(Error::new(
                ErrorKind::InvalidObjectDefinition,
                "every hash partition modulus must be a factor of the next larger modulus",
            )
            .detail(format!(
                "The new modulus {modulus} is neither a factor nor a multiple of {m}, the modulus of existing \
partition \"{}\".",
                other.name
            )));
        }
        if r % small == remainder % small {
            return Err(overlap_error(name, &other.name));
        }
    }
    Ok(())
}

/// Checks that a range bound contains no NULL, and that MINVALUE or MAXVALUE is followed only by the same keyword.
fn check_range_bound(bound: &[RangeBound]) -> Result<()> {
    if bound.contains(&RangeBound::Value(Value::Null)) {
        return Err(table_definition_error("cannot specify NULL in range bound"));
    }
    for pair in bound.windows(2) {
        if !matches!(pair[0], RangeBound::Value(_)) && pair[0] != pair[1] {
            let word = if pair[0] == RangeBound::Min { "MINVALUE" } else { "MAXVALUE" };
            return Err(Error::new(
                ErrorKind::DatatypeMismatch,
                format!("every bound following {word} must also be {word}"),
            ));
        }
    }
    Ok(())
}

/// Returns true if the bounds of a table's fragments, or of later ones, hold values of its key's type.
pub(super) fn has_typed_bounds(catalog: &Catalog, table: &Table) -> bool {
    match &table.fragmentation {
        Fragmentation::List(_) | Fragmentation::Range(_) | Fragmentation::Nested { .. } => true,
        Fragmentation::Derived { parent, direct: true, .. } => {
            catalog.tables.get(parent).is_some_and(|parent| has_typed_bounds(catalog, parent))
        }
        _ => table.fragments.are_salted(),
    }
}
