//! Indexes the catalog's objects by their [tags](Tag).
//!
//! Invariant: a lookup gives the same result as a scan, however the catalog was changed. The index remembers the
//! catalog that it describes, and catches up with the differences before it is used.

use super::tags;
use crate::catalog::objects::tag;
use crate::{
    Catalog, Dependents, ForeignKey, Fragmentation, LookupCache, Lookups, PersistentMap, RelationId, Sequence,
    StoredTexts, Table, Tag,
};
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};

impl Lookups {
    fn empty() -> Self {
        Lookups { source: Catalog::initial(), tagged: PersistentMap::new(), dependents: PersistentMap::new() }
    }

    fn ids(&self, tag: Tag) -> Vec<RelationId> {
        self.tagged.get(&tag).map(|ids| ids.keys().copied().collect()).unwrap_or_default()
    }

    fn updated_for(&self, catalog: &Catalog) -> Lookups {
        let mut outdated = catalog.relations_changed_since(&self.source);
        for (id, old, new) in catalog.tables.changes_since(&self.source.tables) {
            if old.zip(new).is_none_or(|(old, new)| !new.columns.starts_with(&old.columns)) {
                outdated.extend(self.ids(Tag::References(*id)));
            }
        }
        let source = Catalog { lookups: LookupCache::default(), ..catalog.clone() };
        let mut next = Lookups { source, tagged: self.tagged.clone(), dependents: self.dependents.clone() };
        for id in outdated {
            next.retag(id, &tags::of(&self.source, id), &tags::of(catalog, id));
        }
        next
    }

    fn retag(&mut self, id: RelationId, old: &BTreeSet<Tag>, new: &BTreeSet<Tag>) {
        for tag in old.difference(new) {
            self.tagged.retain_entry(tag, |ids| {
                ids.remove(&id);
                !ids.is_empty()
            });
        }
        for tag in new.difference(old) {
            self.tagged.get_or_default(*tag).insert(id, ());
        }
        for tag in old.union(new) {
            let (Tag::References(parent) | Tag::DerivedFrom(parent)) = *tag else { continue };
            if [Tag::References(parent), Tag::DerivedFrom(parent)].iter().any(|tag| self.tagged.contains_key(tag)) {
                self.dependents.insert(parent, Arc::default());
            } else {
                self.dependents.remove(&parent);
            }
        }
    }

    /// Returns the tables to check when a row of `parent` is deleted or updated, if there are any.
    pub fn dependents(&self, parent: RelationId) -> Option<&Dependents> {
        let found = self.dependents.get(&parent)?.get_or_init(|| self.find_dependents(parent));
        (!found.references.is_empty() || !found.derived.is_empty()).then_some(found)
    }

    fn find_dependents(&self, parent: RelationId) -> Dependents {
        let tables = &self.source.tables;
        let mut references: Vec<(RelationId, usize)> = vec![];
        for child in self.ids(Tag::References(parent)) {
            let keys = tables[&child].foreign_keys.iter().enumerate().filter(|(_, key)| key.parent == parent);
            references.extend(keys.map(|(position, _)| (child, position)));
        }
        references.sort_by_key(|(child, position)| tables[child].foreign_keys[*position].options.rank);
        let mut derived = self.ids(Tag::DerivedFrom(parent));
        derived.retain(|child| matches!(tables[child].fragmentation, Fragmentation::Derived { direct: false, .. }));
        Dependents { references, derived }
    }
}

/// Lists the maps that define the objects with a [`RelationId`].
macro_rules! relation_maps {
    ($($map:ident)*) => {
        impl Catalog {
            /// Returns the objects that were created or dropped, or whose definition, rules or allocation changed.
            pub fn relations_changed_since(&self, base: &Catalog) -> BTreeSet<RelationId> {
                let mut changed = BTreeSet::new();
                $(changed.extend(self.$map.keys_changed_since(&base.$map).copied());)*
                changed
            }

            fn shares_relations_with(&self, other: &Catalog) -> bool {
                $(self.$map.ptr_eq(&other.$map))&&*
            }
        }
    };
}

relation_maps! {
    tables views sequences types routines collations extensions endpoints consumers materialized
    triggers row_security view_options allocations publications table_publishing auxiliaries
}

queries! {
    /// Queries about the objects that have a [`Tag`].
    tags: Tags
}

impl<'a> Tags<'a> {
    /// Returns the index of this catalog.
    pub fn lookups(self) -> Arc<Lookups> {
        let cached = self.catalog.lookups.get().unwrap_or_else(|| Arc::new(Lookups::empty()));
        if self.catalog.shares_relations_with(&cached.source) {
            return cached;
        }
        let current = Arc::new(cached.updated_for(self.catalog));
        *self.catalog.lookups.0.write().unwrap_or_else(PoisonError::into_inner) = Some(current.clone());
        current
    }

    /// Returns the objects that have a tag, in the order of their IDs.
    pub fn ids(self, tag: Tag) -> Vec<RelationId> {
        self.lookups().ids(tag)
    }

    pub(crate) fn count(self, tag: Tag) -> usize {
        self.lookups().tagged.get(&tag).map_or(0, PersistentMap::len)
    }

    /// Returns true if any object has a tag.
    pub fn any(self, tag: Tag) -> bool {
        self.count(tag) > 0
    }

    /// Returns the tables that have a tag, in the order of their IDs.
    pub fn tables(self, tag: Tag) -> std::vec::IntoIter<&'a Arc<Table>> {
        Vec::from_iter(self.ids(tag).iter().filter_map(|id| self.catalog.tables.get(id))).into_iter()
    }

    /// Returns the foreign keys that reference `parent`, each with its referencing table.
    pub fn references_to(self, parent: RelationId) -> impl Iterator<Item = (&'a Arc<Table>, &'a ForeignKey)> {
        self.tables(Tag::References(parent))
            .flat_map(move |t| t.foreign_keys.iter().filter(move |k| k.parent == parent).map(move |k| (t, k)))
    }

    /// Returns the sequences that the columns of a table own.
    pub fn owned_sequences(self, table: RelationId) -> std::vec::IntoIter<&'a Arc<Sequence>> {
        Vec::from_iter(self.ids(Tag::OwnedBy(table)).iter().filter_map(|id| self.catalog.sequences.get(id))).into_iter()
    }

    /// Returns the tables that are directly derived from `parent`.
    pub(crate) fn derived_from(self, parent: RelationId) -> Vec<Arc<Table>> {
        self.tables(Tag::DerivedFrom(parent)).cloned().collect()
    }

    /// Like [`Catalog::relations_changed_since`], but includes the objects whose `tag` names a changed one.
    pub(crate) fn affected_since(self, base: &Catalog, tag: fn(RelationId) -> Tag) -> BTreeSet<RelationId> {
        self.catalog
            .relations_changed_since(base)
            .into_iter()
            .flat_map(|id| self.ids(tag(id)).into_iter().chain([id]))
            .collect()
    }

    /// Returns at least those [stored texts](crate::Texts::all) that have one of `names` as a sequence of whole
    /// words. Underscores separate words, and ASCII case is ignored.
    pub fn texts_mentioning(self, names: &[String]) -> Vec<StoredTexts<'a>> {
        let mut ids: BTreeSet<RelationId> = BTreeSet::new();
        for name in names {
            match tag::words(name).min_by_key(|word| self.count(*word)) {
                Some(rarest) => ids.extend(self.ids(rarest)),
                None => return self.catalog.texts().all(),
            }
        }
        ids.into_iter().flat_map(|id| self.catalog.texts().of(id)).collect()
    }
}
