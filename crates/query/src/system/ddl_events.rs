//! The rows that tell event triggers what a DDL statement has created, altered and dropped.
//!
//! Invariant: the rows come from the catalogs before and after each step of the statement, so no statement needs to
//! report them. An object that exists only between two steps is not listed.

use super::addresses::Address;
use super::identities::{Identity, identify, with_parts};
use super::reader::Reader;
use atoll_model::{Catalog, ObjectId, RelationId};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum};
use std::collections::BTreeSet;

/// What the steps of a DDL statement have done so far.
#[derive(Clone, Default)]
pub struct DdlChanges {
    changed: BTreeSet<RelationId>,
    created: BTreeSet<ObjectId>,
    dropped: BTreeSet<ObjectId>,
}

impl DdlChanges {
    /// Records a step that has altered objects, but neither created nor dropped any.
    pub fn add_altered(&mut self, ids: impl IntoIterator<Item = RelationId>) {
        self.changed.extend(ids);
    }

    /// Records a step that has turned `before` into `after`. Differences in other objects than `ids` are ignored.
    pub fn add(&mut self, before: &Catalog, after: &Catalog, ids: impl IntoIterator<Item = RelationId>) {
        for id in ids {
            let old = BTreeSet::from_iter(with_parts(before, id));
            let new = BTreeSet::from_iter(with_parts(after, id));
            self.dropped.extend(old.difference(&new).cloned());
            self.created.extend(new.difference(&old).cloned());
            self.changed.insert(id);
        }
    }
}

/// The effect of a DDL statement. Both readers have an empty search path.
pub struct DdlEffect<'a> {
    /// The statement's command tag.
    pub tag: &'a str,
    /// The catalog before the statement.
    pub before: Reader<'a>,
    /// The catalog after it.
    pub after: Reader<'a>,
    /// The existing objects that the statement names, as they were identified before it.
    pub targets: &'a [ObjectId],
    /// What its steps have done.
    pub changes: &'a DdlChanges,
    /// True if the statement is part of an extension's script.
    pub in_extension: bool,
}

impl DdlEffect<'_> {
    /// Returns those of `objects` that `catalog` has, each relation or type before its parts.
    fn existing(&self, catalog: &Catalog, objects: &BTreeSet<ObjectId>) -> Vec<ObjectId> {
        let all = self.changes.changed.iter().flat_map(|id| with_parts(catalog, *id));
        all.filter(|object| objects.contains(object)).collect()
    }

    /// Returns the attributes that composite types have lost. Dropping one renumbers those after it, so only their
    /// names tell them apart.
    fn dropped_attributes(&self) -> Vec<ObjectId> {
        let is_shortened = |id: &&RelationId| {
            self.after.catalog.types().contains_key(*id)
                && self.changes.dropped.iter().any(|own| matches!(own, ObjectId::Column(parent, _) if parent == *id))
        };
        let mut dropped = vec![];
        for id in self.changes.changed.iter().filter(is_shortened) {
            let remaining = self.after.catalog.objects().columns_of(*id);
            let mut lost = self.before.catalog.objects().columns_of(*id);
            lost.retain(|(_, name)| remaining.iter().all(|(_, other)| other != name));
            dropped.extend(lost.into_iter().map(|(column, _)| ObjectId::Column(*id, column)));
        }
        dropped
    }

    /// Returns the object that a target has become by a rename or a restart.
    fn successor(&self, target: &ObjectId) -> Option<ObjectId> {
        let before = self.before.catalog;
        let after = self.after.catalog;
        match target {
            _ if after.objects().contains(target) => Some(target.clone()),
            ObjectId::Relation(id) => Some(ObjectId::Relation(after.sequence(before.relation_name(*id)?)?.id)),
            _ => Address::of(before, target)?.object(after),
        }
    }

    /// Returns the rows of `pg_event_trigger_dropped_objects`.
    pub fn dropped_objects(&self) -> Vec<Vec<Datum>> {
        let catalog = self.before.catalog;
        let mut dropped = self.existing(catalog, &self.changes.dropped);
        // A column that goes with its relation is not listed.
        dropped.retain(|object| match object {
            ObjectId::Column(id, _) => self.after.catalog.relation_name(*id).is_some(),
            _ => true,
        });
        dropped.extend(self.dropped_attributes());
        let is_original = |object: &ObjectId| match object {
            _ if self.tag.starts_with("DROP") => self.targets.contains(object) || self.tag == "DROP OWNED",
            ObjectId::Index(..) => false,
            _ => self.targets.iter().any(|target| target.root() == object.parent()),
        };
        dropped.sort_by_key(|object| !is_original(object));
        let row = |object: &ObjectId| {
            let identity = identify(&self.before, object)?;
            let is_automatic = match object {
                ObjectId::Relation(id) => catalog.sequences().get(id).is_some_and(|own| own.owned_by.is_some()),
                ObjectId::Auxiliary(id) => catalog.auxiliaries().get(id).is_some_and(|own| own.statistics().is_some()),
                _ => object.parent().is_some_and(|id| {
                    !self.after.catalog.objects().has_relation(id)
                        || self.targets.iter().any(|own| own.root() == Some(id))
                }),
            };
            let is_temporary = identity.schema.is_some_and(|schema| catalog.schemas().is_temporary(schema));
            let flags = [is_original(object), !is_original(object) && !is_automatic, is_temporary];
            let mut row = address_columns(identity.address);
            row.extend(flags.map(Datum::from));
            row.extend([
                identity.kind.into(),
                schema_name(catalog, &identity),
                identity.name.into(),
                identity.text.into(),
            ]);
            row.extend([identity.names, identity.arguments].map(text_array));
            Some(row)
        };
        dropped.iter().filter_map(row).collect()
    }

    /// Returns the rows of `pg_event_trigger_ddl_commands`.
    pub fn commands(&self) -> Vec<Vec<Datum>> {
        if self.tag.starts_with("DROP") {
            return vec![];
        }
        let catalog = self.after.catalog;
        let is_create = self.tag.starts_with("CREATE");
        let mut objects = self.existing(catalog, &self.changes.created);
        objects.retain(|object| match object {
            ObjectId::Index(..) | ObjectId::Fragment(..) | ObjectId::Trigger(..) | ObjectId::Policy(..) => is_create,
            _ => object.parent().is_none(),
        });
        let created = objects.len();
        objects.extend(self.targets.iter().filter_map(|target| self.successor(target)));
        if objects.is_empty() {
            objects.extend(self.changes.changed.iter().filter_map(|id| with_parts(catalog, *id).into_iter().next()));
        }
        let row = |(position, object): (usize, &ObjectId)| {
            let identity = identify(&self.after, object)?;
            let is_implied = matches!(identity.kind, "index" | "sequence") || self.tag == "CREATE SCHEMA";
            let tag = if position < created && is_implied {
                format!("CREATE {}", identity.kind.to_ascii_uppercase())
            } else {
                self.tag.to_owned()
            };
            let mut row = address_columns(identity.address);
            row.extend([tag.into(), identity.kind.into(), schema_name(catalog, &identity), identity.text.into()]);
            row.extend([self.in_extension.into(), Datum::Null]);
            Some(row)
        };
        objects.iter().enumerate().filter_map(row).collect()
    }
}

/// Returns the row of `pg_event_trigger_ddl_commands` for a change of the privileges on a kind of objects.
pub fn privilege_command(tag: &str, kind: &str, in_extension: bool) -> Vec<Datum> {
    let null = || Datum::Null;
    vec![null(), null(), null(), tag.into(), kind.into(), null(), null(), in_extension.into(), null()]
}

fn address_columns(address: Address) -> Vec<Datum> {
    vec![Datum::Oid(address.class), Datum::Oid(address.oid), Datum::Int4(address.column.into())]
}

fn schema_name(catalog: &Catalog, identity: &Identity) -> Datum {
    let schemas = catalog.schemas();
    identity.schema.map(|schema| if schemas.is_temporary(schema) { "pg_temp" } else { schemas.name_of(schema) }).into()
}

fn text_array(texts: Vec<String>) -> Datum {
    Array::from_elements(TypeId::TEXT, texts.into_iter().map(Datum::from).collect()).into()
}
