//! Altered copies of a catalog, for the few purposes that no command serves. They skip the checks of `apply`.

use crate::{
    Catalog, CatalogVersion, DatabaseId, NamedObject, ObjectId, PersistentMap, RelationId, RelationName, Repositories,
    Schema, SchemaId, SiteEngine, Sites, Tables,
};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    /// Returns the catalog as a repository stores it: without repositories, host rules and the options of external
    /// servers.
    #[must_use]
    pub fn without_secrets(&self) -> Catalog {
        let mut catalog =
            Catalog { repositories: Repositories::default(), host_rules: None, standby: None, ..self.clone() };
        for site in catalog.sites.values_mut().chain(catalog.services.values_mut()) {
            if !matches!(site.engine, SiteEngine::Embedded | SiteEngine::Quorum) {
                Arc::make_mut(site).options.clear();
            }
        }
        catalog
    }

    /// Returns a catalog in which the given databases are empty.
    pub fn without_contents(&self, databases: &BTreeSet<DatabaseId>) -> Catalog {
        let keeps_schema = |schema: SchemaId| !databases.contains(&self.schemas.database_of(schema));
        // The tables of the schema `atoll` belong to every database, except those of large objects and global indexes.
        let mut hidden: BTreeSet<_> =
            databases.iter().copied().flat_map(crate::large_object_tables).map(|table| table.name).collect();
        let mut entry_tables = self.global_indexes().all();
        entry_tables.retain(|entries| !keeps_schema(entries.indexed.name.schema()));
        hidden.extend(entry_tables.iter().map(|entries| entries.stored.name.clone()));
        let keeps = |name: &RelationName| {
            !hidden.contains(name) && (name.system_name().is_some() || keeps_schema(name.schema()))
        };
        let mut part = self.clone();
        let mut removed = BTreeSet::new();
        part.schemas.retain(|id, _| keeps_schema(*id));
        part.names.retain(|name, _| keeps(name));
        retain(&mut part.tables, &mut removed, |table| keeps(&table.name));
        retain(&mut part.views, &mut removed, |view| keeps(&view.name));
        retain(&mut part.sequences, &mut removed, |sequence| keeps(&sequence.name));
        retain(&mut part.types, &mut removed, |ty| keeps(&ty.name));
        retain(&mut part.routines, &mut removed, |routine| keeps(&routine.name));
        retain(&mut part.collations, &mut removed, |collation| keeps(&collation.name));
        retain(&mut part.extensions, &mut removed, |extension| keeps(&extension.name));
        retain(&mut part.endpoints, &mut removed, |_| keeps_schema(SchemaId::PUBLIC));
        retain(&mut part.consumers, &mut removed, |_| keeps_schema(SchemaId::PUBLIC));
        retain(&mut part.publications, &mut removed, |publication| !databases.contains(&publication.database));
        retain(&mut part.auxiliaries, &mut removed, |object| !databases.contains(&object.database));
        for id in &removed {
            part.topics.remove(id);
            part.global_index_states.remove(id);
            part.materialized.remove(id);
            part.triggers.remove(id);
            part.row_security.remove(id);
            part.table_publishing.remove(id);
            part.view_options.remove(id);
            part.allocations.remove(id);
            part.comments.remove(id);
            part.annotations.properties.remove(id);
            part.access.owners.remove(id);
            part.access.lists.remove(id);
            part.access.columns.remove(id);
        }
        part.extension_members.retain(|_, member| !removed.contains(&member.extension));
        part.annotations.extension_dependencies.retain(|(object, extension)| {
            !removed.contains(extension) && object.root().is_none_or(|id| !removed.contains(&id))
        });
        part.annotations.comments.retain(|(object, _)| match object {
            ObjectId::Schema(schema) => keeps_schema(*schema),
            _ => object.root().is_none_or(|id| !removed.contains(&id)),
        });
        part
    }

    /// Returns this catalog with a sequence moved to a schema of its database, which need not exist, and renamed. Its
    /// old name still resolves.
    pub fn with_sequence_name(mut self, sequence: RelationId, schema: Schema, name: &str) -> Self {
        if let Some(own) = self.sequences.get_mut(&sequence).map(Arc::make_mut) {
            own.name = RelationName::new(schema.id, name);
            self.names.insert(own.name.clone(), NamedObject::Sequence(sequence));
            self.schemas.insert(schema.id, Arc::new(schema));
        }
        self
    }

    /// Returns this catalog with the definitions of `previous` wherever they are equal. A definition that has been
    /// deserialized would otherwise count as [changed](crate::Revision).
    #[must_use]
    pub fn sharing_definitions_with(mut self, previous: &Catalog) -> Self {
        macro_rules! share {
            ($($part:ident),*) => { $(share_equal(&mut self.$part, &previous.$part);)* };
        }
        share!(schemas, tables, views, sequences, types, routines, extensions, collations);
        share!(endpoints, consumers, materialized, publications, auxiliaries, extension_members);
        self
    }

    /// Returns this catalog with another version.
    pub fn with_version(self, version: CatalogVersion) -> Self {
        Catalog { version, ..self }
    }

    /// Returns this catalog with another next ID. The caller must have reserved the IDs that its commands allocate.
    pub fn with_next_id(self, next_id: u32) -> Self {
        Catalog { next_id, ..self }
    }

    /// Returns this catalog with other definitions of its tables, which are not checked. Names must stay the same.
    pub fn with_tables(self, tables: Tables) -> Self {
        Catalog { tables, ..self }
    }

    /// Returns this catalog with other sites, which are not checked. No site that stores a fragment may be missing.
    pub fn with_sites(self, sites: Sites) -> Self {
        Catalog { sites, ..self }
    }
}

/// Keeps the selected objects, and adds the IDs of the others to `removed`.
fn retain<T: Clone>(
    objects: &mut PersistentMap<RelationId, T>,
    removed: &mut BTreeSet<RelationId>,
    keeps: impl Fn(&T) -> bool,
) {
    removed.extend(objects.iter().filter(|(_, object)| !keeps(object)).map(|(id, _)| *id));
    objects.retain(|id, _| !removed.contains(id));
}

fn share_equal<K: Ord + Copy, T: PartialEq>(map: &mut PersistentMap<K, Arc<T>>, previous: &PersistentMap<K, Arc<T>>) {
    let equal = map.changes_since(previous).filter(|(_, old, new)| old == new);
    let shared: Vec<(K, Arc<T>)> = equal.filter_map(|(key, old, _)| Some((*key, old?.clone()))).collect();
    map.extend(shared);
}
