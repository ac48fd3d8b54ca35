//! Computes the tags of an object.
//!
//! Invariant: an object's tags depend only on its own entries in the catalog, on the database of its schema, and on the
//! types of the columns that it references.

use crate::catalog::objects::stored_settings::setting_format;
use crate::catalog::objects::tag::words;
use crate::{
    CLUSTER_SETTINGS_FORMAT, Catalog, CollationRef, Collations, Column, EXACT_TYPES_FORMAT, ForeignKey, Fragmentation,
    Generated, Index, RelationId, Replication, SiteId, Table, Tag, TypeKind, TypeRef, Value, derived_values,
};
use std::collections::BTreeSet;

const OLDEST_FORMAT: u32 = 2;

/// Returns the tags of an object. One that does not exist has none.
pub(super) fn of(catalog: &Catalog, id: RelationId) -> BTreeSet<Tag> {
    let mut tags = BTreeSet::new();
    if let Some(table) = catalog.tables.get(&id) {
        add_placement(catalog, table, &mut tags);
        table.columns.iter().for_each(|column| add_column(&catalog.collations, column, &mut tags));
        tags.extend(table.foreign_keys.iter().map(|key| Tag::References(key.parent)));
        tags.extend(table.row_version_position().map(|_| Tag::Versioned));
        tags.extend(table.preparation.iter().flat_map(|_| [Tag::Preparing, Tag::Format(13)]));
        tags.extend(table.expiry().iter().flat_map(|_| [Tag::Expiring, Tag::Format(13)]));
        tags.insert(Tag::Format(table_format(catalog, table)));
    }
    if let Some(routine) = catalog.routines.get(&id) {
        tags.extend(routine.aggregate_modes().any(|own| own.inverse.is_some()).then_some(Tag::Format(11)));
        tags.extend(routine.settings.iter().filter_map(|(name, value)| setting_format(name, value)).map(Tag::Format));
        tags.extend(routine.types().filter_map(type_tag));
    }
    if let Some(ty) = catalog.types.get(&id) {
        tags.extend(ty.components().iter().filter_map(type_tag));
    }
    tags.extend(catalog.sequences.get(&id).and_then(|own| own.owned_by).map(|(table, _)| Tag::OwnedBy(table)));
    tags.extend(catalog.triggers.of(id).iter().filter_map(|trigger| trigger.referenced_table).map(Tag::TriggerFrom));
    tags.extend(catalog.triggers.of(id).iter().any(|own| own.partition.is_some()).then_some(Tag::Format(11)));
    let reads = [
        catalog.views.get(&id).map(|view| &view.depends_on),
        catalog.materialized.get(&id).map(|view| &view.depends_on),
        catalog.endpoints.get(&id).map(|endpoint| &endpoint.depends_on),
        catalog.consumers.get(&id).map(|consumer| &consumer.depends_on),
    ];
    tags.extend(reads.into_iter().flatten().flatten().copied().map(Tag::Reads));
    for text in catalog.texts().of(id).into_iter().flat_map(|(_, texts)| texts) {
        tags.extend(words(text));
    }
    add_identifiers(catalog, id, &mut tags);
    tags
}

/// Adds the names of an object and its parts, and those object IDs of its parts that are not derived from its own.
fn add_identifiers(catalog: &Catalog, id: RelationId, tags: &mut BTreeSet<Tag>) {
    tags.extend(catalog.relation_name(id).map(|name| Tag::name(name)));
    tags.extend(catalog.routines.get(&id).map(|routine| Tag::name(&routine.name)));
    if let Some(table) = catalog.tables.get(&id) {
        tags.extend(table.fragments.iter().map(|fragment| Tag::name(&fragment.name)));
        tags.extend(table.index_names().map(|name| Tag::name(name)));
        tags.extend(table.checks.iter().map(|check| Tag::name(&check.name)));
        tags.extend(table.foreign_keys.iter().map(|key| Tag::name(&key.name)));
    }
    if let Some(ty) = catalog.types.get(&id) {
        tags.extend(ty.names().map(|(name, _)| Tag::name(name)));
        if let TypeKind::Domain(domain) = &ty.kind {
            tags.extend(domain.checks.iter().flat_map(|check| [Tag::name(&check.name), Tag::Part(check.oid)]));
        }
    }
    for trigger in catalog.triggers.of(id) {
        tags.extend([Tag::name(trigger.declared_name()), Tag::Part(trigger.id.0)]);
    }
    tags.extend(catalog.row_security.policies_of(id).iter().map(|policy| Tag::Part(policy.id.0)));
    tags.extend(catalog.publishing().members(id).iter().map(|member| Tag::Part(member.id.0)));
}

/// Returns the tag of an object that uses a type.
fn type_tag(ty: &TypeRef) -> Option<Tag> {
    ty.object().map(Tag::UsesType).or_else(|| ty.format().map(Tag::Format))
}

fn add_column(collations: &Collations, column: &Column, tags: &mut BTreeSet<Tag>) {
    if let Some(Generated::Always(sequence) | Generated::ByDefault(sequence)) = column.generated {
        tags.insert(Tag::UsesSequence(sequence));
    }
    if let Some(declared) = column.declared {
        tags.extend(type_tag(&declared.ty));
        tags.extend(declared.is_required().then_some(Tag::DeclaredType));
    }
    let collation = column.collation.as_ref();
    if collation.is_some_and(CollationRef::needs_format_12) {
        tags.extend([Tag::Collated, Tag::Format(12)]);
    } else if matches!(collation, Some(CollationRef::Defined(_))) || !collations.is_bytewise(collation) {
        tags.insert(Tag::Collated);
    }
}

fn add_placement(catalog: &Catalog, table: &Table, tags: &mut BTreeSet<Tag>) {
    for fragment in &table.fragments {
        tags.insert(Tag::Fragment(fragment.id));
        tags.extend(fragment.original_id.map(Tag::Fragment));
        tags.extend(fragment.replicas.iter().copied().map(Tag::ServedBy));
        tags.extend(fragment.lost.then_some(Tag::Lost));
        if !fragment.joining.is_empty() || !fragment.stale_replicas.is_empty() {
            tags.insert(Tag::PendingReplica);
        }
    }
    for fragment in table.fragments.iter().chain(table.target_fragments()) {
        tags.extend(fragment.all_replicas().map(Tag::StoredAt));
        tags.extend(fragment.all_replicas().filter(|site| !fragment.adopted.contains_key(site)).map(Tag::CreatedAt));
    }
    if let Fragmentation::Derived { parent, .. } = table.fragmentation {
        tags.insert(Tag::DerivedFrom(parent));
    }
    if table.repartitioning.in_progress.is_some() || table.target_layout().is_some() {
        tags.insert(Tag::Changing);
    }
    if !table.fragmentation.columns().is_empty() {
        let visible = table.columns.iter().filter(|column| !column.hidden);
        tags.insert(Tag::columns(visible.map(|column| column.name.as_str())));
    }
    tags.extend(table.numbered_like.map(Tag::NumberedLike));
    tags.extend(table.leaderless().map(|_| Tag::Leaderless));
    tags.extend(table.is_global().then_some(Tag::Global));
    tags.extend(table.repartitioning.copies.iter().map(|copy| Tag::Fragment(copy.stored_id)));
    let database = catalog.schemas.database_of(table.name.schema());
    tags.extend(site_before_spreading(catalog, table).map(|site| Tag::Unspread(database, site)));
    if table.has_one_fragment_per_region() {
        let groups = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        tags.extend(groups.map(|group| Tag::Unspread(database, *group)));
    }
}

/// Returns the newest of the formats that are needed.
pub(crate) fn newest(formats: &[(u32, bool)]) -> u32 {
    formats.iter().filter(|(_, is_needed)| *is_needed).map(|(format, _)| *format).max().unwrap_or(OLDEST_FORMAT)
}

/// Returns the oldest format that can represent a table, apart from its collations and declared types.
fn table_format(catalog: &Catalog, table: &Table) -> u32 {
    let allocation = catalog.allocations.get(&table.id);
    let repartitioning = &table.repartitioning;
    let is_hashed_key = |key: &Fragmentation| matches!(key, Fragmentation::Hash(columns) if *columns == table.key);
    newest(&[
        (13, !table.column_orders.is_empty() || !table.skipped.is_empty() || table.has_shards()),
        (13, table.columns.iter().any(|column| column.widened_from.is_some() || column.is_backfilled)),
        (13, !repartitioning.copies.is_empty() || table.has_target_shards()),
        (13, table.region_column().is_some()),
        (13, table.partition_keys().any(|key| table.hashes_bpchar(key) && !is_hashed_key(key))),
        (13, table.foreign_keys.iter().any(ForeignKey::compares_string_with_sort_key)),
        (13, table.default_partition_members().next().is_some()),
        (13, allocation.is_some_and(|allocation| allocation.region.is_some() || !allocation.survive.is_zone())),
        (13, table.shadows.is_some() || table.numbered_like.is_some()),
        (13, table.indexes.iter().any(|index| index.removals.is_some())),
        (13, table.indexes.iter().any(|index| derived_values::marks_earlier_rows(table, index))),
        (12, table.indexes.iter().any(Index::needs_format_12) || !table.global_indexes.is_empty()),
        (12, table.columns.iter().any(|column| column.missing.has_infinite_interval())),
        (12, table.fragments.iter().any(|fragment| fragment.bounds.any_value(Value::has_infinite_interval))),
        (11, table.columns.iter().any(|column| column.not_null_name.is_some() || column.holds_object_ids())),
        (11, table.has_subpartitions() || table.has_key_expressions()),
        (11, allocation.is_some_and(|allocation| allocation.may_spread)),
        (11, table.row_version_position().is_some()),
        (CLUSTER_SETTINGS_FORMAT, allocation.is_some_and(|allocation| allocation.on_default_groups)),
        (CLUSTER_SETTINGS_FORMAT, table.is_moving_by_repartition()),
        (9, table.target_layout().is_some() || table.indexes.iter().any(Index::needs_format_9)),
        (8, table.has_computed_columns() || !table.indexes.iter().all(Index::is_btree)),
        (8, catalog.tables.has_constraint_clauses(table)),
        (EXACT_TYPES_FORMAT, table.columns.iter().any(|column| column.ty.is_exact())),
        (6, table.fragments.iter().any(|fragment| fragment.lost)),
        (5, repartitioning.auto || repartitioning.in_progress.is_some() || table.fragments.are_salted()),
        (5, table.leaderless().is_some()),
        (4, table.replication == Replication::Quorum),
    ])
}

pub(super) fn site_before_spreading(catalog: &Catalog, table: &Table) -> Option<SiteId> {
    let may_spread = catalog.allocations.get(&table.id)?.may_spread && table.fragments.len() == 1;
    table.fragments.first()?.replicas.first().copied().filter(|_| may_spread)
}
