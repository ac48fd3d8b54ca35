//! Moves uncommitted changes to a newer catalog.
//!
//! Invariant: a merge keeps every change of both sides, or fails. It does not check dependencies between them. The
//! locks of their [footprints](crate::Footprint) exclude those.

use crate::{Catalog, CatalogVersion, RelationId};
use std::collections::BTreeMap;

/// Gives the catalog's small maps the comparison that its large ones have.
pub(super) trait ChangesSince<K, V> {
    /// Returns the keys whose entries differ, each with its old and its new value.
    fn changes_since<'a>(&'a self, base: &'a Self) -> std::vec::IntoIter<Change<'a, K, V>>;
}

pub(super) type Change<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

impl<K: Ord, V: PartialEq> ChangesSince<K, V> for BTreeMap<K, V> {
    fn changes_since<'a>(&'a self, base: &'a Self) -> std::vec::IntoIter<Change<'a, K, V>> {
        let keys = self.keys().chain(base.keys().filter(|key| !self.contains_key(*key)));
        let entries = keys.map(|key| (key, base.get(key), self.get(key)));
        Vec::from_iter(entries.filter(|(_, old, new)| old != new)).into_iter()
    }
}

/// Returns the items of `list` that `other` lacks.
pub(super) fn missing_from<'a, T: PartialEq>(list: &'a [T], other: &[T]) -> Vec<&'a T> {
    // The lists are mostly equal, so each search starts behind the previous match.
    let mut start = 0;
    let is_missing = |item: &&T| {
        let found = (start..other.len()).chain(0..start).find(|position| other[*position] == **item);
        start = found.map_or(start, |position| position + 1);
        found.is_none()
    };
    list.iter().filter(is_missing).collect()
}

fn merge_value<T: Clone + PartialEq>(merged: &mut T, old: &T, new: &T) -> Option<()> {
    if old == new { Some(()) } else { (*merged == *old).then(|| merged.clone_from(new)) }
}

impl Catalog {
    /// Returns this catalog with the changes that have turned `base` into `changed`, or `None` if it has changed one of
    /// the same entries.
    pub fn merge(&self, base: &Catalog, changed: &Catalog) -> Option<Catalog> {
        let mut merged = self.clone();
        macro_rules! merge_maps {
            ($($($field:ident).+),*) => {$(
                for (key, old, new) in changed.$($field).+.changes_since(&base.$($field).+) {
                    if merged.$($field).+.get(key) != old {
                        return None;
                    }
                    if let Some(new) = new {
                        merged.$($field).+.insert(Clone::clone(key), Clone::clone(new));
                    } else {
                        merged.$($field).+.remove(key);
                    }
                }
            )*};
        }
        // Merges the maps, and binds the other parts. A new part must also be compared in `Footprint::between`.
        macro_rules! all_parts {
            (maps: $($map:ident)*; others: $($other:ident)*) => {
                let Catalog { format: _, lookups: _, $($map: _,)* $($other,)* } = changed;
                merge_maps!($($map),*);
            };
        }
        all_parts! {
            maps: routines sites services repositories databases schemas tables views sequences types extensions
            collations endpoints topics changefeeds consumers materialized cache_ttls triggers row_security view_options
            roles allocations comments names global_index_states publications table_publishing auxiliaries
            extension_members;
            others: version next_id cluster_settings session_defaults change_log unlogged unchecked_tables annotations
            access records_identities host_rules standby
        }
        merge_maps!(annotations.parameters, annotations.properties);
        merge_maps!(access.owners, access.lists, access.columns, access.members);
        merge_value(&mut merged.cluster_settings, &base.cluster_settings, cluster_settings)?;
        merge_value(&mut merged.session_defaults, &base.session_defaults, session_defaults)?;
        merge_value(&mut merged.host_rules, &base.host_rules, host_rules)?;
        merge_value(&mut merged.standby, &base.standby, standby)?;
        merge_value(&mut merged.change_log, &base.change_log, change_log)?;
        merge_value(&mut merged.records_identities, &base.records_identities, records_identities)?;
        merge_value(&mut merged.access.schema, &base.access.schema, &access.schema)?;
        merge_value(&mut merged.access.defaults, &base.access.defaults, &access.defaults)?;
        for (set, old, new) in [
            (&mut merged.unlogged, &base.unlogged, unlogged),
            (&mut merged.unchecked_tables, &base.unchecked_tables, unchecked_tables),
        ] {
            set.retain(|id| new.contains(id) || !old.contains(id));
            set.extend(new.difference(old));
        }
        let old = &base.annotations.comments;
        let new = &annotations.comments;
        let removed = missing_from(old, new);
        merged.annotations.comments.retain(|comment| !removed.contains(&comment));
        merged.annotations.comments.extend(missing_from(new, old).into_iter().cloned());
        let old = &base.annotations.extension_dependencies;
        let new = &annotations.extension_dependencies;
        let removed = missing_from(old, new);
        merged.annotations.extension_dependencies.retain(|dependency| !removed.contains(&dependency));
        merged.annotations.extension_dependencies.extend(missing_from(new, old).into_iter().cloned());
        merged.version = CatalogVersion(self.version.0 + version.0.checked_sub(base.version.0)?);
        merged.next_id = self.next_id.max(*next_id);
        merged.format = merged.written_format();
        Some(merged)
    }

    /// Like [`Catalog::merge`], for the private objects of a session, which hold no locks. Also returns `None` if
    /// their schema, site or owner is gone, or if this catalog has one of their IDs.
    pub fn merge_private(&self, base: &Catalog, changed: &Catalog) -> Option<Catalog> {
        let merged = self.merge(base, changed)?;
        let tables = || changed.tables.added_since(&base.tables);
        let is_valid = |id: RelationId| {
            self.objects().securable(id).is_none()
                && self.roles.contains_key(merged.security().owner_of(id))
                && merged.relation_name(id).is_some_and(|name| merged.schemas.is_temporary(name.schema()))
        };
        let are_valid = tables().all(|(id, _)| is_valid(*id))
            && changed.views.added_since(&base.views).all(|(id, _)| is_valid(*id))
            && changed.sequences.added_since(&base.sequences).all(|(id, _)| is_valid(*id))
            && (tables().flat_map(|(_, table)| &table.fragments))
                .all(|fragment| fragment.replicas.iter().all(|site| self.sites.contains_key(site)));
        are_valid.then_some(merged)
    }
}
