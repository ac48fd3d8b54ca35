//! Publications and replica identities as PostgreSQL's catalogs list them.

use super::members::{IndexEntry, TableEntry};
use super::{Reader, texts};
use atoll_model::{Catalog, ObjectId, Publication, PublicationMember, ReplicaIdentity, Table};

/// A table or partition under whose name a publication sends changes.
pub(crate) struct PublishedEntry<'a> {
    pub relation: TableEntry<'a>,
    /// The membership whose column list and row filter apply.
    pub member: Option<&'a PublicationMember>,
}

impl<'a> PublishedEntry<'a> {
    /// Returns the relations of a publication.
    pub fn all(reader: &Reader<'a>, publication: &Publication) -> Vec<Self> {
        let publishing = reader.catalog.publishing();
        let mut all: Vec<Self> = vec![];
        for table in reader.tables() {
            let mut leaves = publishing.leaves(table);
            if publication.options.via_root {
                leaves.extend(publishing.without_partitions(table));
                leaves.sort_unstable();
            }
            let mut sent: Vec<_> =
                leaves.into_iter().filter_map(|leaf| publishing.coverage(publication, table, leaf)).collect();
            sent.dedup_by_key(|coverage| coverage.relation);
            for coverage in sent {
                let relation = entry_at(reader.catalog, table, coverage.relation);
                all.push(PublishedEntry { relation, member: coverage.member });
            }
        }
        all
    }

    /// Returns the numbers in the column list, if there is one.
    pub fn column_numbers(&self) -> Option<Vec<i16>> {
        Some(self.relation.attnums(self.member?.columns.as_ref()?))
    }

    /// Returns the names in the column list, or else those of all columns.
    pub fn column_names(&self) -> Vec<&'a str> {
        let listed = self.member.and_then(|member| member.columns.as_ref());
        let columns = self.relation.columns().into_iter();
        let columns = columns.filter(|column| listed.is_none_or(|listed| listed.contains(&column.id)));
        columns.map(|column| column.name.as_str()).collect()
    }

    /// Returns the row filter, as PostgreSQL prints it.
    pub fn filter(&self, reader: &Reader<'_>) -> Option<String> {
        let member = self.member?;
        let object = ObjectId::PublicationMember(self.relation.table.id, member.id);
        Some(texts::show(reader, &object, member.filter.as_ref()?, false))
    }

    /// Returns the tables and partitions that the publications of the reader's database name.
    pub fn members(reader: &Reader<'a>) -> Vec<(&'a PublicationMember, Self)> {
        let mut all = reader.catalog.publishing().all_members();
        all.retain(|(table, _)| reader.contains(&table.name));
        let entry = |(table, member): (&'a Table, &'a PublicationMember)| {
            let position = member.partition.as_ref().and_then(|name| table.fragments.position_of(name));
            (member, PublishedEntry { relation: entry_at(reader.catalog, table, position), member: Some(member) })
        };
        all.into_iter().map(entry).collect()
    }
}

fn entry_at<'a>(catalog: &'a Catalog, table: &'a Table, position: Option<usize>) -> TableEntry<'a> {
    let mut entry = TableEntry::of(catalog, table);
    entry.partition = position.map(|position| &table.fragments[position]);
    entry
}

/// Returns the declared replica identity of a table or partition.
pub(crate) fn identity(catalog: &Catalog, entry: TableEntry<'_>) -> ReplicaIdentity {
    catalog.publishing().identity(entry.table, entry.position())
}

/// Returns true if REPLICA IDENTITY USING INDEX has named the index.
pub(crate) fn is_declared_identity(catalog: &Catalog, index: &IndexEntry<'_>) -> bool {
    matches!(identity(catalog, index.owner), ReplicaIdentity::Index(name) if name == index.stored_name)
}

/// Returns the index or primary key that identifies the rows of a table or partition.
pub(crate) fn identity_index<'a>(catalog: &Catalog, entry: TableEntry<'a>) -> Option<IndexEntry<'a>> {
    let name = catalog.publishing().identity_index(entry.table, entry.position())?;
    entry.indexes().into_iter().find(|index| index.stored_name == name)
}

/// Returns the name under which a table stores an index of its own, or of its partition at `position`.
pub fn stored_index_name(catalog: &Catalog, table: &Table, position: Option<usize>, name: &str) -> Option<String> {
    let indexes = entry_at(catalog, table, position).indexes();
    let index = indexes.iter().find(|index| index.name == name || index.stored_name == name)?;
    Some(index.stored_name.to_owned())
}
