//! Translates the names in a definition from one reader to another, and collects the objects that they refer to.
//!
//! Invariant: objects are matched by ID, so the two readers can differ in their path or by a rename.

use super::lookup;
use super::members::{IndexEntry, TableEntry};
use super::reader::{Reader, type_ref};
use atoll_model::{CollationRef, ColumnId, FIRST_USER_OID, ObjectId, RelationId, RelationName, TypeKind, TypeRef};
use atoll_sql::algebra::Table;
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::definition::Names;
use atoll_sql::syntax::tree::{Name, QualifiedName, TypeName};
use atoll_sql::types::{Array, Datum, Type};

/// The names that `target` has for the objects that `source` has resolved.
pub(crate) struct Naming<'a> {
    source: &'a Reader<'a>,
    target: &'a Reader<'a>,
    /// The objects that were named, in order of appearance and with repetitions.
    pub found: Vec<ObjectId>,
}

impl<'a> Naming<'a> {
    pub fn new(source: &'a Reader<'a>, target: &'a Reader<'a>) -> Self {
        Naming { source, target, found: vec![] }
    }

    fn use_extension(&mut self, oid: u32) {
        self.found.extend(extension_object(self.source, oid));
    }

    /// Names a column of a table, partition or view, or an attribute of a composite type.
    fn attribute(&mut self, id: RelationId, index: usize) -> Option<Name> {
        let before = self.source.catalog;
        let after = self.target.catalog;
        if let Some(entry) = TableEntry::find(before, id.0) {
            let id = entry.table.id;
            let column = entry.columns().get(index)?.id;
            self.found.push(ObjectId::Column(id, column));
            let table = after.tables().get(&id)?;
            return Some(Name::from(&table.columns[table.position(column)?].name));
        }
        let name = match after.types().get(&id).map(|ty| &ty.kind) {
            Some(TypeKind::Composite(attributes)) => attributes.get(index).map(|attribute| &attribute.name),
            _ => after.views().get(&id)?.columns.get(index),
        };
        self.found.push(ObjectId::Column(id, ColumnId(index as u16 + 1)));
        name.map(Name::from)
    }

    fn label(&self, id: RelationId, text: &str) -> Option<String> {
        let labels = |reader: &Reader<'a>| match &reader.catalog.types().get(&id)?.kind {
            TypeKind::Enum(labels) => Some(labels),
            _ => None,
        };
        let oid = labels(self.source)?.iter().find(|label| label.label == text)?.oid;
        Some(labels(self.target)?.iter().find(|label| label.oid == oid)?.label.clone())
    }

    /// Translates the elements of a one-dimensional array, if any of them changes.
    fn array_literal(&mut self, element: &Type, text: &str) -> Option<String> {
        let settings = self.source.settings;
        let value = Datum::parse(text, &TypeId::TEXT_ARRAY.into(), settings).ok()?;
        let array = value.try_get::<&Array>().filter(|array| array.dimensions().len() == 1)?;
        let translate = |old: &Datum| {
            old.try_get::<&str>().and_then(|text| self.literal(element, text)).map_or_else(|| old.clone(), Datum::from)
        };
        let elements: Vec<Datum> = array.elements().iter().map(translate).collect();
        (elements != array.elements())
            .then(|| Datum::from(Array::from_elements(TypeId::TEXT, elements)).to_text(settings))
    }
}

/// Returns the OID in a literal such as `'16400'::regclass`, if a name would find the same object. The name is then
/// stored instead, so that the text keeps its meaning in a dump and in the copy of a database.
fn numbered_object(reader: &Reader<'_>, ty: TypeId, text: &str) -> Option<u32> {
    let oid: u32 = text.parse().ok()?;
    let name = lookup::name(reader, ty, oid)?;
    lookup::find(reader, ty, &name).ok().filter(|found| *found == oid)
}

/// Returns the installed extension that a built-in type or function belongs to.
fn extension_object(reader: &Reader<'_>, oid: u32) -> Option<ObjectId> {
    let extension = reader.catalog.extension(reader.path.database(), catalog::extension_of(oid)?.name)?;
    Some(ObjectId::Extension(extension.id))
}

/// Returns the object that defines a type, unless the type is in `pg_catalog`.
pub(crate) fn type_object(reader: &Reader<'_>, ty: TypeRef) -> Option<ObjectId> {
    match ty.object() {
        Some(id) if reader.catalog.types().contains_key(&id) => Some(ObjectId::Type(id)),
        Some(id) => Some(match reader.catalog.placement().fragment_by_oid(id.0) {
            Some((table, position)) => ObjectId::Fragment(table.id, table.fragments[position].name.clone()),
            None => ObjectId::Relation(id),
        }),
        None => extension_object(reader, ty.oid),
    }
}

impl Names for Naming<'_> {
    fn table(&mut self, table: &Table, is_hidden: &dyn Fn(&str) -> bool) -> Option<QualifiedName> {
        let before = self.source.catalog;
        let after = self.target.catalog;
        let id = RelationId(table.oid);
        let Some(old) = before.relation_name(id) else {
            return self.target.relation_by_oid(table.oid).filter(|name| !is_hidden(&name.name));
        };
        self.found.push(ObjectId::Relation(id));
        let mut name = after.relation_name(id)?.clone();
        if old.system_name().unwrap_or(old.as_str()) != table.name.as_str() {
            let (_, position) = before.fragment(old.sibling(&table.name))?;
            self.found.push(ObjectId::Fragment(id, table.name.to_string()));
            // Other DDL than a rename can shift the positions.
            let fragments = &after.tables().get(&id)?.fragments;
            name = name.sibling(&fragments.get(fragments.position_of(&table.name).unwrap_or(position))?.name);
        }
        Some(if is_hidden(&name) { self.target.qualified(&name) } else { self.target.relation(&name) })
    }

    fn column(&mut self, table: &Table, index: usize) -> Option<Name> {
        self.attribute(RelationId(table.oid), index)
    }

    fn primary_key(&mut self, table: &Table) {
        let keys = table.unique_keys.iter().filter(|key| key.primary);
        self.found.extend(keys.map(|key| ObjectId::Constraint(RelationId(table.oid), key.name.to_string())));
    }

    fn ty(&mut self, ty: &Type) -> Option<TypeName> {
        let modifiers = u32::try_from(ty.own_modifier()).into_iter().map(atoll_sql::syntax::build::integer).collect();
        let ty = type_ref(ty.oid());
        self.found.extend(type_object(self.source, ty));
        let array_bounds = if ty.array { vec![None] } else { vec![] };
        Some(TypeName { name: self.target.type_name(ty)?, modifiers, array_bounds, set_of: false })
    }

    fn field(&mut self, ty: &Type, index: usize) -> Option<Name> {
        self.attribute(RelationId(ty.oid()), index)
    }

    fn function(&mut self, oid: u32) -> Option<QualifiedName> {
        self.use_extension(oid);
        let id = RelationId(oid);
        self.found.extend(self.source.catalog.routines().contains_key(&id).then_some(ObjectId::Routine(id)));
        self.target.defined_function(oid).or_else(|| {
            let function = catalog::function(oid).filter(|function| function.schema != "pg_catalog")?;
            let is_visible = self.target.path.names().iter().any(|schema| schema == function.schema);
            (!is_visible).then(|| atoll_sql::syntax::build::qualified_name(function.schema, function.name))
        })
    }

    fn operator(&mut self, symbol: &str, function: u32) -> Option<QualifiedName> {
        self.use_extension(function);
        Some(
            self.target.shortest(&RelationName::new(self.target.extension_schema(function)?, symbol), false, |_| false),
        )
    }

    fn collation(&mut self, written: &QualifiedName) -> Option<QualifiedName> {
        let collation = self.source.find_collation(written);
        let CollationRef::Defined(id) = collation else { return None };
        self.found.push(ObjectId::Collation(id));
        self.target.collation(&collation)
    }

    fn literal(&mut self, ty: &Type, text: &str) -> Option<String> {
        let ty = ty.base();
        let catalog = self.source.catalog;
        self.found.extend(type_object(self.source, type_ref(ty.oid())));
        if let Some(element) = ty.element() {
            return self.array_literal(&element, text);
        }
        if matches!(ty.id, TypeId::REGCONFIG | TypeId::REGDICTIONARY) {
            // The names of built-in objects stay as they were written.
            let oid = lookup::find(self.source, ty.id, text).ok().filter(|oid| *oid >= FIRST_USER_OID)?;
            self.found.push(ObjectId::Auxiliary(RelationId(oid)));
            return lookup::name(self.target, ty.id, oid);
        }
        if !matches!(ty.id, TypeId::REGCLASS | TypeId::REGTYPE | TypeId::REGPROC | TypeId::REGPROCEDURE) {
            return self.label(RelationId(ty.oid()), text);
        }
        let oid = lookup::find(self.source, ty.id, text).ok().or_else(|| numbered_object(self.source, ty.id, text))?;
        let id = RelationId(oid);
        self.found.extend(match ty.id {
            TypeId::REGCLASS if catalog.relation_name(id).is_some() => Some(ObjectId::Relation(id)),
            TypeId::REGCLASS => IndexEntry::find(catalog, oid).map(|index| index.object()),
            TypeId::REGTYPE => type_object(self.source, type_ref(oid)),
            _ => catalog.routines().contains_key(&id).then_some(ObjectId::Routine(id)),
        });
        lookup::name(self.target, ty.id, oid)
    }
}
