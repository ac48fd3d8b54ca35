//! The properties by which the members of schemas can be found without visiting the others.

use crate::{DatabaseId, FragmentId, RelationId, SiteId};
use std::hash::{DefaultHasher, Hasher};

/// The tables that depend on the rows of a parent table.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Dependents {
    /// The foreign keys that reference the parent, oldest first. Each is identified by its table and its position in
    /// that table's `foreign_keys`.
    pub references: Vec<(RelationId, usize)>,
    /// Tables whose rows are stored with the parent's rows and move with them.
    pub derived: Vec<RelationId>,
}

impl Dependents {
    /// Returns the dependent tables, possibly with duplicates.
    pub fn tables(&self) -> impl Iterator<Item = RelationId> {
        self.references.iter().map(|(child, _)| *child).chain(self.derived.iter().copied())
    }
}

/// A property of a table, or of another object that has a [`RelationId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tag {
    /// The table has this fragment.
    Fragment(FragmentId),
    /// The table has a foreign key to this table.
    References(RelationId),
    /// The table's fragmentation is derived from this table.
    DerivedFrom(RelationId),
    /// The table was [numbered like](crate::Table::numbered_like) this table.
    NumberedLike(RelationId),
    /// The table has a fragmentation key, and the names of its visible columns have this [hash](Tag::columns).
    Columns(u64),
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
    /// The table has hidden parts, which a schema change is preparing.
    Preparing,
    /// The table is leaderless.
    Leaderless,
    /// The rows of the table expire by a column.
    Expiring,
    /// The table is global.
    Global,
    /// The table stores `xmin`.
    Versioned,
    /// A column of the table has an ICU collation or a user-defined one.
    Collated,
    /// A column of the table cannot be used as one of its stored type.
    DeclaredType,
    /// This is the oldest catalog format that can represent the table.
    Format(u32),
    /// The object or one of its parts has a name with this [hash](Tag::name).
    Name(u64),
    /// The object has a trigger, a policy, a membership in a publication or a domain constraint with this object ID.
    Part(u32),
}

impl Tag {
    /// Returns the tag of the objects that have a name, or a fragment, index, constraint or trigger with it. Leading
    /// underscores are ignored, so the name of an array type also finds the type of its elements.
    pub fn name(name: &str) -> Tag {
        let mut hasher = DefaultHasher::new();
        hasher.write(name.trim_start_matches('_').as_bytes());
        Tag::Name(hasher.finish())
    }

    /// Returns the tag of the tables that have a fragmentation key, and exactly these visible columns in any order.
    pub fn columns<'a>(names: impl Iterator<Item = &'a str>) -> Tag {
        let hashes = names.map(|name| {
            let mut hasher = DefaultHasher::new();
            hasher.write(name.as_bytes());
            hasher.finish()
        });
        Tag::Columns(hashes.fold(0, u64::wrapping_add))
    }
}

/// Returns the tags of the runs of letters and digits in a text, regardless of their ASCII case.
pub(crate) fn words(text: &str) -> impl Iterator<Item = Tag> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(|word| {
        let mut hasher = DefaultHasher::new();
        word.bytes().for_each(|byte| hasher.write_u8(byte.to_ascii_lowercase()));
        Tag::Word(hasher.finish())
    })
}
