//! The tables and views that a statement uses, as the audit log names them.
//!
//! Invariant: the list is known before the statement runs, whichever route it takes. It therefore has every table that
//! a foreign key action can reach, even if no row there changes.

use crate::authorization::{required_privileges, secured_relation};
use crate::names;
use crate::schema::Definitions;
use atoll_model::{Catalog, ColumnId, Privileges, ReferentialAction, RelationId, RelationName, Securable};
use atoll_sql::algebra::TableAccess;
use atoll_sql::syntax::quote_identifier;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// An object that a statement uses.
#[derive(Clone, Debug)]
pub struct UsedObject {
    /// For example `table` or `role`.
    pub kind: Cow<'static, str>,
    /// The name as SQL writes it.
    pub name: String,
    /// What the statement does with the rows of a relation.
    pub access: Privileges,
    /// True if only a foreign key leads to the relation.
    pub is_cascade: bool,
    /// True for the system catalogs.
    pub is_catalog: bool,
    /// The relation whose grants apply. For a partition, that is its table.
    secured: Option<RelationId>,
    /// The columns of each kind of access. An access that lists none concerns all of them.
    columns: Vec<(Privileges, ColumnId)>,
}

impl UsedObject {
    /// Describes an object whose rows are not accessed.
    pub fn named(kind: impl Into<Cow<'static, str>>, name: String) -> Self {
        UsedObject {
            kind: kind.into(),
            name,
            access: Privileges::NONE,
            is_cascade: false,
            is_catalog: false,
            secured: None,
            columns: Vec::new(),
        }
    }

    /// Describes an object of a schema.
    pub fn in_schema(kind: impl Into<Cow<'static, str>>, catalog: &Catalog, name: &RelationName) -> Self {
        let (schema, name) = names::qualified(catalog, name);
        UsedObject::named(kind, qualified(schema, name))
    }

    /// Describes an access to whole rows of a table or partition.
    pub fn table(catalog: &Catalog, name: &RelationName, access: Privileges) -> Self {
        let secured = catalog.names().secured_relation(name);
        UsedObject { access, secured, ..UsedObject::in_schema("table", catalog, name) }
    }

    /// Describes the tables that TRUNCATE … CASCADE empties together with this one.
    pub fn truncated_dependents(&self, catalog: &Catalog) -> Vec<UsedObject> {
        let mut pending = Vec::from_iter(self.secured);
        let mut seen = BTreeSet::from_iter(self.secured);
        let mut dependents = Vec::new();
        while let Some(parent) = pending.pop() {
            for (child, _) in catalog.tags().references_to(parent).filter(|(child, _)| seen.insert(child.id)) {
                pending.push(child.id);
                dependents
                    .push(UsedObject { is_cascade: true, ..UsedObject::table(catalog, &child.name, self.access) });
            }
        }
        dependents
    }

    /// Returns true if a privilege for this access has been granted to the audit role, or to a role whose privileges
    /// it inherits. As in pgaudit, neither PUBLIC nor the status of a superuser counts.
    pub fn is_audited_by(&self, role: &str, catalog: &Catalog) -> bool {
        let Some(relation) = self.secured else { return false };
        let is_audit_role = |grantee: &str| {
            grantee == role
                || (!catalog.roles().is_superuser(role) && catalog.security().has_privileges_of_role(role, grantee))
        };
        let is_granted = |object: Securable, access: Privileges| {
            catalog.access().stored_acl(object).into_iter().flatten().any(|entry| {
                !entry.privileges.intersection(access).is_empty() && entry.grantee.as_deref().is_some_and(is_audit_role)
            })
        };
        // TRUNCATE must not be a way around the audit of DELETE.
        let is_truncated = self.access.contains(Privileges::TRUNCATE);
        let access = if is_truncated { self.access.union(Privileges::DELETE) } else { self.access };
        is_granted(Securable::Relation(relation), access)
            || catalog.access().granted_columns(relation).any(|column| {
                [Privileges::SELECT, Privileges::INSERT, Privileges::UPDATE]
                    .into_iter()
                    .any(|kind| self.uses_column(kind, relation, column) && is_granted(column, kind))
            })
    }

    fn uses_column(&self, kind: Privileges, relation: RelationId, column: Securable) -> bool {
        let mut used = self.columns_for(kind).peekable();
        self.access.contains(kind)
            && (used.peek().is_none() || used.any(|id| Securable::Column(relation, id) == column))
    }

    fn columns_for(&self, kind: Privileges) -> impl Iterator<Item = ColumnId> {
        self.columns.iter().filter(move |(own, _)| *own == kind).map(|(_, id)| *id)
    }
}

/// Returns the objects of a plan's accesses, and those that their foreign key actions reach.
pub(super) fn of(accesses: &[TableAccess], definitions: &Definitions) -> Vec<UsedObject> {
    let mut objects = Vec::new();
    for object in accesses.iter().filter_map(|access| describe_access(access, definitions)) {
        merge(&mut objects, object);
    }
    for object in cascades(definitions.catalog(), &objects) {
        merge(&mut objects, object);
    }
    objects
}

/// Returns `None` for the transition table of a trigger.
fn describe_access(access: &TableAccess, definitions: &Definitions) -> Option<UsedObject> {
    let table = &access.table;
    let secured = secured_relation(table, definitions).ok().flatten().map(|(relation, _)| relation);
    if secured.is_none() && table.schema.is_empty() {
        return None;
    }
    let all_columns =
        secured.map(|relation| definitions.catalog().objects().securable_columns(relation)).unwrap_or_default();
    let mut columns = Vec::new();
    for (kind, used) in [
        (Privileges::SELECT, &access.select),
        (Privileges::INSERT, &access.insert),
        (Privileges::UPDATE, &access.update),
    ] {
        columns.extend(used.iter().flatten().filter_map(|index| Some((kind, all_columns.get(*index)?.0))));
    }
    let mut privileges = required_privileges(access);
    // A locking clause needs the privilege, but changes nothing.
    if access.update.as_ref().is_some_and(BTreeSet::is_empty) {
        privileges = privileges.without(Privileges::UPDATE).union(Privileges::SELECT);
    }
    let kind = if table.view.is_some() { "view" } else { "table" };
    Some(UsedObject {
        access: privileges,
        is_catalog: secured.is_none() || matches!(table.schema.as_str(), "pg_catalog" | "information_schema"),
        secured,
        columns,
        ..UsedObject::named(kind, qualified(&table.schema, &table.name))
    })
}

fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", quote_identifier(schema), quote_identifier(name))
}

fn merge(objects: &mut Vec<UsedObject>, object: UsedObject) {
    match objects.iter_mut().find(|own| own.name == object.name && own.is_cascade == object.is_cascade) {
        Some(own) => {
            own.access = own.access.union(object.access);
            own.columns.extend(object.columns);
        }
        None => objects.push(object),
    }
}

/// Returns the changes that the foreign key actions of these changes can make, directly or not.
fn cascades(catalog: &Catalog, changes: &[UsedObject]) -> Vec<UsedObject> {
    let mut pending = changes.to_vec();
    let mut followed = BTreeSet::new();
    let mut reached = Vec::new();
    while let Some(change) = pending.pop() {
        let Some(parent) = change.secured else { continue };
        for (child, key) in catalog.tags().references_to(parent) {
            let deletes_key = change.access.contains(Privileges::DELETE);
            let updates_key = change.columns_for(Privileges::UPDATE).any(|id| key.parent_columns.contains(&id));
            for (is_delete, applies, action) in
                [(true, deletes_key, key.on_delete), (false, updates_key, key.on_update)]
            {
                let acts = applies && !matches!(action, ReferentialAction::NoAction);
                if !acts || !followed.insert((child.id, key.name.as_str(), is_delete)) {
                    continue;
                }
                let deletes_child = is_delete && matches!(action, ReferentialAction::Cascade);
                let access = if deletes_child { Privileges::DELETE } else { Privileges::UPDATE };
                let columns = key.columns.iter().filter(|_| !deletes_child).map(|id| (access, *id)).collect();
                let object =
                    UsedObject { is_cascade: true, columns, ..UsedObject::table(catalog, &child.name, access) };
                pending.push(object.clone());
                reached.push(object);
            }
        }
    }
    reached
}
