//! Which tables are published, how they are sent, and what identifies their rows.
//!
//! A *relation* here is a table, or one of its partitions as a position in the table's fragments. A *leaf* is a
//! relation that is not partitioned. The shards of a table are not relations.
//!
//! Invariant: only a [publishable](Publishing::obstacle) table is published.

use crate::{
    ColumnId, Error, ErrorKind, Fragmentation, IndexKey, NamedObject, Publication, PublicationMember, PublishedAction,
    RelationId, ReplicaIdentity, Result, RowPlacement, Table, Value,
};

/// The reason why a table cannot be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It belongs to the system.
    System,
    /// It stores a materialized view.
    Materialized,
    /// It is temporary.
    Temporary,
    /// It was declared UNLOGGED.
    Unlogged,
    /// Its writes have no commit order.
    Leaderless,
    /// It is adopted from an external database, or a broker stores its rows.
    External,
}

impl Obstacle {
    /// Returns true if PostgreSQL would publish the table.
    pub fn is_specific_to_atoll(self) -> bool {
        matches!(self, Obstacle::Leaderless | Obstacle::External)
    }

    /// Returns the DETAIL of an error.
    pub fn detail(self) -> &'static str {
        match self {
            Obstacle::System => "This operation is not supported for system tables.",
            Obstacle::Materialized => "This operation is not supported for materialized views.",
            Obstacle::Temporary => "This operation is not supported for temporary tables.",
            Obstacle::Unlogged => "This operation is not supported for unlogged tables.",
            Obstacle::Leaderless => "The writes to a leaderless table have no commit order.",
            Obstacle::External => "Other clients can change the rows of an adopted table or a broker's topic.",
        }
    }
}

/// How one publication sends the changes of a leaf.
#[derive(Clone, Copy, Debug)]
pub struct Coverage<'a> {
    /// The relation under whose name they are sent: the leaf, or one above it.
    pub relation: Option<usize>,
    /// The membership whose column list and row filter apply.
    pub member: Option<&'a PublicationMember>,
}

queries! {
    /// Queries about publications and replica identities.
    publishing: Publishing
}

impl<'a> Publishing<'a> {
    /// Returns the reason why a table cannot be published, if there is one.
    pub fn obstacle(self, table: &Table) -> Option<Obstacle> {
        let catalog = self.catalog;
        let is_external = || {
            catalog.topics.broker_topic(table.id).is_some() || table.fragments.iter().any(|own| !own.adopted.is_empty())
        };
        if table.name.system_name().is_some() || table.is_entry_table() || catalog.changefeeds.contains_key(&table.id) {
            Some(Obstacle::System)
        } else if catalog.materialized.contains_key(&table.id) {
            Some(Obstacle::Materialized)
        } else if catalog.schemas.is_temporary(table.name.schema()) {
            Some(Obstacle::Temporary)
        } else if catalog.unlogged.contains(&table.id) {
            Some(Obstacle::Unlogged)
        } else if table.leaderless().is_some() {
            Some(Obstacle::Leaderless)
        } else {
            is_external().then_some(Obstacle::External)
        }
    }

    /// Returns true if any publication includes the table or one of its partitions.
    pub fn is_published(self, table: &Table) -> bool {
        !self.catalog.publications.is_empty()
            && (!self.members(table.id).is_empty() || self.covers_schema_of(table))
            && self.obstacle(table).is_none()
    }

    /// Returns true if a publication has all tables of the table's schema.
    pub fn covers_schema_of(self, table: &Table) -> bool {
        let schema = table.name.schema();
        self.catalog.publications.cover(self.catalog.schemas.database_of(schema), schema)
    }

    /// Returns the memberships of a table and its partitions.
    pub fn members(self, table: RelationId) -> &'a [PublicationMember] {
        self.catalog.table_publishing.get(&table).map_or(&[], |own| own.members.as_slice())
    }

    /// Looks up a membership of a table by its ID.
    pub fn member(self, table: RelationId, id: RelationId) -> Option<&'a PublicationMember> {
        self.members(table).iter().find(|member| member.id == id)
    }

    /// Returns all memberships, each with its table.
    pub fn all_members(self) -> Vec<(&'a Table, &'a PublicationMember)> {
        let tables = self.catalog.table_publishing.keys().filter_map(|id| self.catalog.tables.get(id));
        tables.flat_map(|table| self.members(table.id).iter().map(move |member| (&**table, member))).collect()
    }

    /// Returns true if a relation has a declared partition key.
    pub fn is_partitioned(self, table: &Table, relation: Option<usize>) -> bool {
        match relation {
            Some(position) => table.fragments[position].bounds.declared_key().is_some(),
            None => {
                matches!(table.fragmentation, Fragmentation::List(_) | Fragmentation::Range(_))
                    || (0..table.fragments.len()).any(|position| self.is_partition(table, position))
            }
        }
    }

    fn is_partition(self, table: &Table, position: usize) -> bool {
        let name = table.name.sibling(&table.fragments[position].name);
        self.catalog.names.get(&name) == Some(&NamedObject::Fragment(table.id))
    }

    /// Returns the leaf that has the rows of a fragment.
    pub fn leaf_of(self, table: &Table, fragment: usize) -> Option<usize> {
        let owner = match table.fragments[fragment].bounds.salted_key() {
            Some(key) => table.fragments.containing_fragment(&Vec::from_iter(key))?,
            None => table.fragments.without_shard(fragment),
        };
        self.is_partition(table, owner).then_some(owner)
    }

    /// Returns the leaf that has a row.
    pub fn leaf_of_row(self, table: &Table, row: &[Value]) -> Option<usize> {
        match table.place(row) {
            RowPlacement::Fragment(position) => self.leaf_of(table, position),
            _ => None,
        }
    }

    /// Returns the leaves of a table.
    pub fn leaves(self, table: &Table) -> Vec<Option<usize>> {
        if !self.is_partitioned(table, None) {
            return vec![None];
        }
        let stored = (0..table.fragments.len()).filter(|position| !self.is_partitioned(table, Some(*position)));
        let mut leaves: Vec<Option<usize>> = stored.map(|position| self.leaf_of(table, position)).collect();
        leaves.sort_unstable();
        leaves.dedup();
        leaves
    }

    /// Returns the partitioned relations of a table that have no partitions. No leaf leads to them, but a subscriber
    /// that gets changes under their names can have the rows of earlier or later partitions.
    pub fn without_partitions(self, table: &Table) -> Vec<Option<usize>> {
        if table.fragments.is_empty() {
            return vec![None];
        }
        let partitioned = (0..table.fragments.len()).filter(|position| self.is_partitioned(table, Some(*position)));
        partitioned.filter(|position| table.fragments.subtree(*position).len() == 1).map(Some).collect()
    }

    /// Returns how a publication sends the changes of a leaf, or `None` if it does not include that leaf.
    pub fn coverage(self, publication: &Publication, table: &Table, leaf: Option<usize>) -> Option<Coverage<'a>> {
        let schema = table.name.schema();
        if publication.database != self.catalog.schemas.database_of(schema) || self.obstacle(table).is_some() {
            return None;
        }
        let member_at = |relation: Option<usize>| {
            let name = relation.map(|position| table.fragments[position].name.as_str());
            self.members(table.id)
                .iter()
                .find(|own| own.publication == publication.id && own.partition.as_deref() == name)
        };
        let via_root = publication.options.via_root;
        if publication.covers(schema) {
            return Some(Coverage { relation: leaf.filter(|_| !via_root), member: None });
        }
        let upwards = leaf.into_iter().flat_map(|position| table.fragments.ancestors(position)).map(Some).chain([None]);
        let topmost = upwards.filter(|relation| member_at(*relation).is_some()).last()?;
        let relation = if via_root { topmost } else { leaf };
        Some(Coverage { relation, member: member_at(relation) })
    }

    /// Returns the declared replica identity of a relation.
    pub fn identity(self, table: &Table, relation: Option<usize>) -> ReplicaIdentity {
        let declared = self.catalog.table_publishing.get(&table.id).and_then(|own| match relation {
            Some(position) => own.partition_identities.get(&table.fragments[position].name),
            None => Some(&own.identity),
        });
        declared.cloned().unwrap_or_default()
    }

    /// Returns the relations of a table that have REPLICA IDENTITY USING INDEX, each with the name of the index.
    pub fn identified_by_index(self, table: &Table) -> Vec<(Option<usize>, &'a str)> {
        let Some(own) = self.catalog.table_publishing.get(&table.id) else { return vec![] };
        let mut found = vec![];
        if let ReplicaIdentity::Index(index) = &own.identity {
            found.push((None, index.as_str()));
        }
        for (partition, identity) in &own.partition_identities {
            if let ReplicaIdentity::Index(index) = identity
                && let Some(position) = table.fragments.position_of(partition)
            {
                found.push((Some(position), index.as_str()));
            }
        }
        found
    }

    /// Returns the name of the index or primary key that is a relation's replica identity.
    pub fn identity_index(self, table: &Table, relation: Option<usize>) -> Option<String> {
        let candidates = table.index_names().filter(|name| table.applies_to(name, relation));
        let mut keys = candidates.filter(|name| key_columns(table, name).is_some());
        match self.identity(table, relation) {
            ReplicaIdentity::Default => keys.find(|name| table.is_primary_key(name)).cloned(),
            ReplicaIdentity::Index(declared) => keys.find(|name| **name == declared).cloned(),
            ReplicaIdentity::Full | ReplicaIdentity::Nothing => None,
        }
    }

    /// Returns the columns of a relation's replica identity, or `None` if it has none.
    pub fn identity_columns(self, table: &Table, relation: Option<usize>) -> Option<Vec<ColumnId>> {
        if self.identity(table, relation) == ReplicaIdentity::Full {
            return Some(table.columns.iter().filter(|column| !column.hidden).map(|column| column.id).collect());
        }
        key_columns(table, &self.identity_index(table, relation)?)
    }

    /// Returns the columns of a relation's primary key, unless it has none or that is deferrable.
    pub fn primary_key_columns(self, table: &Table, relation: Option<usize>) -> Option<Vec<ColumnId>> {
        let mut names =
            table.index_names().filter(|name| table.applies_to(name, relation) && table.is_primary_key(name));
        names.find_map(|name| key_columns(table, name))
    }

    /// Checks that subscribers could apply an update or a deletion of a leaf's rows.
    ///
    /// # Errors
    /// 42P10 if a row filter or the published columns do not fit the replica identity, and 55000 if there is none.
    pub fn check_change(self, table: &Table, leaf: Option<usize>, action: PublishedAction) -> Result<()> {
        let name = leaf.map_or(table.name.as_str(), |position| table.fragments[position].name.as_str());
        let (verb, gerund) =
            if action == PublishedAction::Update { ("update", "updating") } else { ("delete from", "deleting from") };
        let identity = self.identity_columns(table, leaf);
        let is_full = self.identity(table, leaf) == ReplicaIdentity::Full;
        for publication in self.catalog.publications.values().filter(|own| own.options.actions.contains(&action)) {
            let Some(coverage) = self.coverage(publication, table, leaf) else { continue };
            if let Some(detail) = mismatch(publication, coverage, table, identity.as_deref().unwrap_or(&[]), is_full) {
                let message = format!("cannot {verb} table \"{name}\"");
                return Err(Error::new(ErrorKind::InvalidColumnReference, message).detail(detail));
            }
            if identity.is_none() {
                let message = format!(
                    "cannot {verb} table \"{name}\" because it does not have a replica identity and publishes {}s",
                    action.name()
                );
                return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .hint(format!("To enable {gerund} the table, set REPLICA IDENTITY using ALTER TABLE.")));
            }
        }
        Ok(())
    }
}

/// Describes why a publication cannot send the changes of rows that have this replica identity.
fn mismatch(
    publication: &Publication,
    coverage: Coverage<'_>,
    table: &Table,
    identity: &[ColumnId],
    is_full: bool,
) -> Option<&'static str> {
    if coverage.member.is_some_and(|member| member.filter_columns.iter().any(|column| !identity.contains(column))) {
        return Some("Column used in the publication WHERE expression is not part of the replica identity.");
    }
    if let Some(listed) = coverage.member.and_then(|member| member.columns.as_ref()) {
        let is_missing = is_full || identity.iter().any(|column| !listed.contains(column));
        return is_missing.then_some("Column list used by the publication does not cover the replica identity.");
    }
    // The other columns determine a generated one, so a subscriber finds the row among all of them.
    let has_generated = table.columns.iter().any(|column| column.expression.is_some() && identity.contains(&column.id));
    (has_generated && !is_full && !publication.options.generated_columns)
        .then_some("Replica identity must not contain unpublished generated columns.")
}

/// Returns the columns of an index or primary key, if their values identify a row at all times.
fn key_columns(table: &Table, name: &str) -> Option<Vec<ColumnId>> {
    if table.primary_key.as_deref() == Some(name) {
        return Some(table.key.clone());
    }
    let definition = table.valid_indexes().find(|index| index.name == name)?.declared();
    let is_total = definition.predicate.is_none() || table.partition_member(name).is_some();
    if !definition.unique || !definition.deferral.is_never() || !is_total {
        return None;
    }
    definition.keys.iter().map(|key| IndexKey::column(key).copied()).collect()
}
