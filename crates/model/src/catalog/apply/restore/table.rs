//! Installs one table of a backup beside the objects of the target.
//!
//! Invariant: no existing object changes. The table uses an existing type or collation only if that reads the stored
//! values and index keys as the original did.

use crate::catalog::apply::user_types;
use crate::catalog::objects::names;
use crate::{
    Allocation, Catalog, Collation, CollationRef, DatabaseId, Error, ErrorKind, FragmentBounds, Fragmentation,
    Generated, NamedObject, RelationId, RelationName, Result, Sequence, Table, TypeCommand, TypeKind, TypeRef,
    multirange_oid,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Removes the ties between a table of the backup and the other tables.
pub(super) fn detach(source: &mut Catalog, id: RelationId, warnings: &mut BTreeSet<String>) -> Result<()> {
    let table = source.tables.get(&id).ok_or_else(|| Error::internal(format!("the backup has no table {id}")))?;
    let mut table = Table::clone(table);
    if table.name.system_name().is_some() || source.topics.broker_topic(id).is_some() {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot restore \"{}\" by itself", table.name))
            .detail("It is a system table, or a topic whose events are stored on a broker."));
    }
    let is_derived = matches!(table.fragmentation, Fragmentation::Derived { .. });
    let parts = [
        ("foreign keys", !table.foreign_keys.is_empty()),
        ("co-location", is_derived),
        ("triggers", source.triggers.contains_key(&id)),
        ("policies", !source.row_security.policies_of(id).is_empty()),
        ("grants", source.access.lists.contains_key(&id) || source.access.columns.contains_key(&id)),
        ("expiry", table.expiry().is_some()),
        ("topic settings", source.topics.contains_key(&id)),
        ("defining query", source.materialized.contains_key(&id)),
    ];
    let omitted: Vec<&str> = parts.iter().filter(|(_, exists)| *exists).map(|(part, _)| *part).collect();
    if !omitted.is_empty() {
        warnings.insert(format!("table \"{}\" is restored without its {}", table.name, omitted.join(", ")));
    }
    // Rows that have expired since the backup would be deleted before anyone could read them.
    for column in &mut table.columns {
        column.lifetime = None;
    }
    for key in std::mem::take(&mut table.foreign_keys) {
        table.partition_members.retain(|member| member.name != key.name);
    }
    if is_derived {
        table.fragmentation = Fragmentation::Hash(table.key.clone());
        let modulus = table.fragments.len() as u32;
        for (fragment, remainder) in table.fragments.iter_mut().zip(0..) {
            fragment.bounds = FragmentBounds::Hash { modulus, remainder };
        }
    }
    source.tables.insert(id, Arc::new(table));
    Ok(())
}

/// Returns the sequences that a table owns or generates values with, in the order of their IDs.
pub(super) fn sequences(source: &Catalog, table: RelationId) -> impl Iterator<Item = &Arc<Sequence>> {
    source.sequences.values().filter(move |sequence| {
        let mut columns = source.tables.get(&table).into_iter().flat_map(|table| &table.columns);
        sequence.owned_by.is_some_and(|(owner, _)| owner == table)
            || columns.any(|column| source.sequences.of_column(column).is_some_and(|used| used.id == sequence.id))
    })
}

/// Adds `table`, which has the ID `old_id` in `source`, under a new name.
pub(super) fn install(
    catalog: &mut Catalog,
    source: &Catalog,
    old_id: RelationId,
    mut table: Table,
    name: &RelationName,
) -> Result<()> {
    names::check(name)?;
    catalog.names.check_unused(name).map_err(|error| error.hint("Choose another name with RESTORE TABLE … AS …."))?;
    let id = table.id;
    let old_name = std::mem::replace(&mut table.name, name.clone());
    catalog.names.insert(name.clone(), NamedObject::Table(id));
    let database = catalog.schemas.database_of(name.schema());
    let original = source.tables.get(&old_id).map_or(database, |old| source.schemas.database_of(old.name.schema()));
    if catalog.databases.default_order(database) != source.databases.default_order(original)
        || catalog.databases.default_case_locale(database) != source.databases.default_case_locale(original)
    {
        let message = format!("cannot restore table \"{name}\" into a database with another default collation");
        return Err(Error::new(ErrorKind::CollationMismatch, message)
            .detail("Its constraints and indexes can depend on the collation.")
            .hint("Create a database with the original locale, and restore the table there."));
    }
    let mut importer = Importer { catalog, source, database, old_name, name };
    importer.rename_parts(&mut table);
    for sequence in sequences(source, old_id) {
        importer.import_sequence(sequence, old_id, &mut table)?;
    }
    for column in &mut table.columns {
        if let Some(declared) = &mut column.declared {
            importer.import_type(&mut declared.ty)?;
        }
        if let Some(CollationRef::Defined(collation)) = &mut column.collation {
            *collation = importer.import_collation(*collation)?;
        }
    }
    importer.copy_owner(old_id, id);
    let catalog = importer.catalog;
    if let Some(old) = source.allocations.get(&old_id) {
        // In its old family, the copy would lead the other tables back to the groups of the backup.
        catalog.allocations.insert(id, Allocation { family: old.family.and(Some(id)), ..old.clone() });
    }
    catalog.comments.extend(source.comments.get(&old_id).map(|comments| (id, comments.clone())));
    // Without policies, row-level security hides all rows, so that a later GRANT exposes none by accident.
    catalog.row_security.get_or_default(id).enabled = source.row_security.get(&old_id).is_some_and(|s| s.enabled);
    catalog.tables.insert(id, Arc::new(table));
    Ok(())
}

/// Adds the parts of a table, and the objects that its columns need, to the target.
struct Importer<'a> {
    catalog: &'a mut Catalog,
    source: &'a Catalog,
    /// The database of the new table.
    database: DatabaseId,
    old_name: RelationName,
    name: &'a RelationName,
}

impl Importer<'_> {
    /// Returns the name of a part of the table, with the table's new name in place of the old one.
    fn part_name(&self, old: &str) -> String {
        let renamed = old.strip_prefix(self.old_name.as_str()).map(|rest| format!("{}{rest}", self.name));
        renamed.filter(|name| !name.starts_with(crate::SYSTEM_SCHEMA)).unwrap_or_else(|| old.to_owned())
    }

    /// Registers a part of the table under an unused name, and returns that name.
    fn register(&mut self, old: &str, object: NamedObject) -> String {
        let mut name = self.name.sibling(&self.part_name(old));
        if names::check(&name).is_err() || self.catalog.names.contains_key(&name) {
            name = name.sibling(&self.catalog.names.choose(&name, "", "restored"));
        }
        self.catalog.names.insert(name.clone(), object);
        name.to_string()
    }

    fn rename_parts(&mut self, table: &mut Table) {
        let mut indexes = BTreeMap::new();
        let mut fragments = BTreeMap::new();
        let named = table.indexes.iter_mut().filter(|index| index.collated.is_none());
        for name in named.map(|index| &mut index.name).chain(&mut table.primary_key) {
            let new = indexes.entry(name.clone()).or_insert_with(|| self.register(name, NamedObject::Index(table.id)));
            name.clone_from(new);
        }
        for fragment in &mut table.fragments {
            let new = match self.source.fragment(self.old_name.sibling(&fragment.name)) {
                Some(_) => self.register(&fragment.name, NamedObject::Fragment(table.id)),
                None => self.part_name(&fragment.name),
            };
            fragments.insert(std::mem::replace(&mut fragment.name, new.clone()), new);
        }
        for member in &mut table.partition_members {
            member.name = indexes.get(&member.name).unwrap_or(&member.name).clone();
            member.fragment = fragments.get(&member.fragment).unwrap_or(&member.fragment).clone();
        }
        for order in &mut table.column_orders {
            order.fragment = fragments.get(&order.fragment).unwrap_or(&order.fragment).clone();
        }
    }

    fn import_sequence(&mut self, old: &Sequence, old_table: RelationId, table: &mut Table) -> Result<()> {
        // New IDs are greater than those of the backup, so no column is changed twice.
        let id = RelationId(self.catalog.fresh_id()?);
        let mut column = old.owned_by.filter(|(owner, _)| *owner == old_table).map(|(_, column)| column);
        for user in &mut table.columns {
            if let Some(Generated::ByDefault(used) | Generated::Always(used)) = &mut user.generated
                && *used == old.id
            {
                (*used, column) = (id, column.or(Some(user.id)));
            }
        }
        let name = table.name.sibling(&self.register(&old.name, NamedObject::Sequence(id)));
        let owned_by = column.map(|column| (table.id, column));
        self.catalog.sequences.insert(id, Arc::new(Sequence { id, name, owned_by, ..old.clone() }));
        self.copy_owner(old_table, id);
        Ok(())
    }

    fn copy_owner(&mut self, from: RelationId, to: RelationId) {
        let owner = self.source.access.owners.get(&from).filter(|owner| self.catalog.roles.contains_key(*owner));
        self.catalog.access.owners.extend(owner.map(|owner| (to, owner.clone())));
    }

    /// Translates a name of the backup. If its schema does not exist, the table's schema stands for it.
    fn local_name(&self, old: &RelationName) -> RelationName {
        let schema = self.catalog.schemas.named(self.database, self.source.schemas.name_of(old.schema()));
        RelationName::new(schema.map_or(self.name.schema(), |schema| schema.id), old)
    }

    /// Points `ty` to the target's type of the same name, which is created if it is missing.
    fn import_type(&mut self, ty: &mut TypeRef) -> Result<()> {
        let Some(old_id) = ty.object() else { return Ok(()) };
        let source = self.source;
        let id = match source.types.get(&old_id) {
            Some(old) => self.import_definition(old_id, self.local_name(&old.name), old.kind.clone())?,
            None => self.find_row_type(old_id)?,
        };
        ty.oid = if ty.oid == old_id.0 { id.0 } else { multirange_oid(id.0) };
        Ok(())
    }

    fn import_definition(&mut self, old_id: RelationId, name: RelationName, mut kind: TypeKind) -> Result<RelationId> {
        match &mut kind {
            TypeKind::Enum(labels) => labels.iter_mut().for_each(|label| label.oid = 0),
            TypeKind::Domain(domain) => {
                domain.checks.iter_mut().for_each(|check| check.oid = 0);
                self.import_type(&mut domain.base)?;
            }
            TypeKind::Composite(fields) => fields.iter_mut().try_for_each(|field| self.import_type(&mut field.ty))?,
            TypeKind::Range { subtype, .. } => self.import_type(subtype)?,
        }
        let is_new = self.catalog.types.named(&name).is_none();
        if is_new {
            user_types::apply(self.catalog, &TypeCommand::Create { name: name.clone(), kind: kind.clone() })?;
        }
        let existing = self.catalog.types.named(&name).filter(|existing| accepts_values_of(&existing.kind, &kind));
        let id = existing.ok_or_else(|| self.mismatch("type", &name))?.id;
        if is_new {
            self.copy_owner(old_id, id);
        }
        Ok(id)
    }

    fn find_row_type(&mut self, old_id: RelationId) -> Result<RelationId> {
        let old = self.source.relation_name(old_id).ok_or_else(|| user_types::undefined(old_id))?;
        let name = self.local_name(old);
        let id = self.catalog.table_named(&name).map_err(|error| error.hint("Restore that table first."))?.id;
        let mut fields = self.source.objects().type_components(old_id);
        fields.iter_mut().try_for_each(|field| self.import_type(field))?;
        if self.catalog.objects().type_components(id).starts_with(&fields) {
            Ok(id)
        } else {
            Err(self.mismatch("type", &name))
        }
    }

    fn import_collation(&mut self, old_id: RelationId) -> Result<RelationId> {
        let old = self.source.collations.get(&old_id);
        let old =
            Collation::clone(old.ok_or_else(|| Error::internal(format!("the backup has no collation {old_id}")))?);
        let name = self.local_name(&old.name);
        let id = match self.catalog.collations.named(&name) {
            Some(existing) => existing.id,
            None => RelationId(self.catalog.fresh_id()?),
        };
        let new = Arc::new(Collation { id, name, ..old });
        if !self.catalog.collations.contains_key(&id) {
            self.catalog.collations.insert(id, new.clone());
        }
        let is_same = self.catalog.collations[&id] == new;
        if is_same { Ok(id) } else { Err(self.mismatch("collation", &new.name)) }
    }

    fn mismatch(&self, kind: &str, name: &str) -> Error {
        Error::new(ErrorKind::DatatypeMismatch, format!("{kind} \"{name}\" differs from the one in the backup"))
            .detail(format!("Table \"{}\" uses it.", self.old_name))
            .hint("Restore the table into another database.")
    }
}

/// Returns true if every stored value of `old` is a valid value of `new`, with the same sort key.
fn accepts_values_of(new: &TypeKind, old: &TypeKind) -> bool {
    match (new, old) {
        (TypeKind::Enum(new), TypeKind::Enum(old)) => {
            old.iter().all(|old| new.iter().any(|new| new.stored == old.stored && new.rank == old.rank))
        }
        (TypeKind::Domain(new), TypeKind::Domain(old)) => {
            let mut checks = new.checks.iter().filter(|check| check.valid);
            new.base == old.base
                && (old.not_null || !new.not_null)
                && checks.all(|new| old.checks.iter().any(|old| old.valid && old.expression == new.expression))
        }
        (TypeKind::Composite(new), TypeKind::Composite(old)) => new.starts_with(old),
        (TypeKind::Range { subtype: new, .. }, TypeKind::Range { subtype: old, .. }) => new == old,
        _ => false,
    }
}
