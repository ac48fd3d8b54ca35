//! The properties by which the members of schemas can be found without visiting the others.
//!
//! Invariant: an object's tags depend only on its own entries in the catalog, on the database of its schema, and on the
//! types of the columns that it references.

use super::{Catalog, CollationRef, Column, Generated, Table, TypeRef};
use crate::{DatabaseId, FragmentId, Fragmentation, RelationId, SiteId};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

/// A property of a table, or of another object that has a [`RelationId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tag {
    /// The table has this fragment.
    Fragment(FragmentId),
    /// The table has a foreign key to this table.
    References(RelationId),
    /// The table's fragmentation is derived from this table.
    DerivedFrom(RelationId),
    /// This sequence generates a column of the table.
    UsesSequence(RelationId),
    /// The table, type or routine is declared with this type or row type.
    UsesType(RelationId),
    /// A column of this table owns the sequence.
    OwnedBy(RelationId),
    /// The view, materialized view, endpoint or consumer depends on this relation.
    Reads(RelationId),
    /// The relation has a constraint trigger that names this table.
    TriggerFrom(RelationId),
    /// A stored text of the object has a word with this hash.
    Word(u64),
    /// The table has a serving replica on this site.
    ServedBy(SiteId),
    /// The table has any replica on this site, if only of a target fragment.
    StoredAt(SiteId),
    /// Like [`Tag::StoredAt`], for a replica that is not adopted.
    CreatedAt(SiteId),
    /// The table is in this database, and is unspread if this site is a default group.
    Unspread(DatabaseId, SiteId),
    /// The table has a joining or stale replica.
    PendingReplica,
    /// The table has a lost fragment.
    Lost,
    /// A repartition or a layout change of the table is in progress.
    Changing,
    /// The table is leaderless.
    Leaderless,
    /// A column of the table has an ICU collation or a user-defined one.
    Collated,
    /// A column of the table cannot be used as one of its stored type.
    DeclaredType,
    /// This is the oldest catalog format that can represent the table.
    Format(u32),
}

/// Returns the tags of the runs of letters and digits in a text, regardless of their ASCII case.
pub(super) fn words(text: &str) -> impl Iterator<Item = Tag> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(|word| {
        let mut hasher = DefaultHasher::new();
        word.bytes().for_each(|byte| hasher.write_u8(byte.to_ascii_lowercase()));
        Tag::Word(hasher.finish())
    })
}

/// Returns the tags of an object. One that does not exist has none.
pub(super) fn of(catalog: &Catalog, id: RelationId) -> BTreeSet<Tag> {
    let mut tags = BTreeSet::new();
    if let Some(table) = catalog.tables.get(&id) {
        add_placement(catalog, table, &mut tags);
        table.columns.iter().for_each(|column| add_column(catalog, column, &mut tags));
        tags.extend(table.foreign_keys.iter().map(|key| Tag::References(key.parent)));
        tags.insert(Tag::Format(catalog.table_format(table)));
    }
    if let Some(routine) = catalog.routines.get(&id) {
        tags.extend(routine.aggregate_modes().any(|own| own.inverse.is_some()).then_some(Tag::Format(11)));
        tags.extend(routine.types().filter_map(TypeRef::object).map(Tag::UsesType));
    }
    if let Some(ty) = catalog.types.get(&id) {
        tags.extend(ty.components().iter().filter_map(TypeRef::object).map(Tag::UsesType));
    }
    tags.extend(catalog.sequences.get(&id).and_then(|own| own.owned_by).map(|(table, _)| Tag::OwnedBy(table)));
    tags.extend(catalog.triggers_of(id).iter().filter_map(|trigger| trigger.referenced_table).map(Tag::TriggerFrom));
    tags.extend(catalog.triggers_of(id).iter().any(|own| own.partition.is_some()).then_some(Tag::Format(11)));
    let reads = [
        catalog.views.get(&id).map(|view| &view.depends_on),
        catalog.materialized.get(&id).map(|view| &view.depends_on),
        catalog.endpoints.get(&id).map(|endpoint| &endpoint.depends_on),
        catalog.consumers.get(&id).map(|consumer| &consumer.depends_on),
    ];
    tags.extend(reads.into_iter().flatten().flatten().copied().map(Tag::Reads));
    for text in catalog.texts_of(id).into_iter().flat_map(|(_, texts)| texts) {
        tags.extend(words(text));
    }
    tags
}

fn add_column(catalog: &Catalog, column: &Column, tags: &mut BTreeSet<Tag>) {
    if let Some(Generated::Always(sequence) | Generated::ByDefault(sequence)) = column.generated {
        tags.insert(Tag::UsesSequence(sequence));
    }
    if let Some(declared) = column.declared {
        tags.extend(declared.ty.object().map(Tag::UsesType));
        tags.extend(declared.is_required().then_some(Tag::DeclaredType));
    }
    if matches!(column.collation, Some(CollationRef::Defined(_))) || !catalog.is_bytewise(column.collation.as_ref()) {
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
    tags.extend(table.leaderless().map(|_| Tag::Leaderless));
    let database = catalog.database_of(table.name.schema());
    tags.extend(catalog.site_before_spreading(table).map(|site| Tag::Unspread(database, site)));
}
