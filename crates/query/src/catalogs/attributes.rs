//! The columns of relations: `pg_attribute` and `pg_attrdef`.
//!
//! Invariant: hidden columns are omitted, and the others are numbered from 1 without gaps.

use super::class::{Class, all_classes, classes_of};
use super::declare::{declare, list};
use super::table::{Context, Declaration};
use super::types;
use crate::system::addresses::Address;
use crate::system::members::IndexEntry;
use crate::system::print;
use crate::system::texts::{self, StoredText};
use crate::{collations, datums, user_types};
use atoll_model::{
    Catalog, CollationRef, Column, ColumnId, Generated, KeySource, ObjectId, RelationId, Securable, TypeRef, Zone,
};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::{Datum, Settings, Type};

pub(super) fn tables() -> Vec<Declaration> {
    let attributes = declare! { pg_attribute(cx) for (class, column) in with_columns(cx, &all_classes(cx)) =>
        attrelid: oid = class.oid, attname: name = column.name.as_str(), atttypid: oid = column.ty.oid(),
        attstattarget: int4 = -1, attlen: int2 = column.ty.id.info().length, attnum: int2 = column.number,
        attndims: int4 = i32::from(column.ty.domain().is_none() && column.ty.id.element().is_some()),
        attcacheoff: int4 = -1, atttypmod: int4 = column.ty.own_modifier(),
        attbyval: bool = types::is_passed_by_value(column.ty.id.info()),
        attalign: char = types::alignment(column.ty.id.info()), attstorage: char = types::storage(column.ty.id.info()),
        attcompression: char = "", attnotnull: bool = class.kind == 'S' || column.is_required(),
        atthasdef: bool = column.has_default(cx.catalog, class),
        atthasmissing: bool = column.stored.is_some_and(|own| !own.missing.is_null()),
        attidentity: char = column.identity(cx.catalog).filter(|_| class.parent().is_none()).map_or("", |own| own.0),
        attgenerated: char = print::when(column.is_generated(), "s"), attisdropped: bool = false,
        attislocal: bool = !class.is_partition(), attinhcount: int4 = i32::from(class.is_partition()),
        attcollation: oid = column.collation_oid(),
        attacl: _aclitem = cx.acl(Securable::Column(RelationId(class.oid), column.id())),
        attoptions: _text, attfdwoptions: _text, attmissingval: _text = column.missing_value().map(|text| vec![text]),
    };
    let defaults = declare! { pg_attrdef(cx) for (class, column) in with_defaults(cx, &classes_of(cx, "rpv")) =>
        oid: oid = Address::default_of(class.oid, column.number).oid, adrelid: oid = class.oid,
        adnum: int2 = column.number, adbin: pg_node_tree = column.default_expression(cx, class),
    };
    vec![attributes, defaults]
}

/// Returns the columns of the relations.
pub(super) fn with_columns<'c, 'a>(cx: &Context<'_>, classes: &'c [Class<'a>]) -> Vec<(&'c Class<'a>, Attribute<'a>)> {
    list(classes.iter().flat_map(|class| Attribute::of(cx, class).into_iter().map(move |column| (class, column))))
}

fn with_defaults<'c, 'a>(cx: &Context<'_>, classes: &'c [Class<'a>]) -> Vec<(&'c Class<'a>, Attribute<'a>)> {
    list(with_columns(cx, classes).into_iter().filter(|(class, column)| column.has_default(cx.catalog, class)))
}

/// A column of any kind of relation.
pub(super) struct Attribute<'a> {
    pub name: Name,
    pub number: i16,
    pub ty: Type,
    pub collation: Option<CollationRef>,
    /// The definition, if the relation is a table.
    pub stored: Option<&'a Column>,
    /// True if the relation is a partition that has a NOT NULL on the column, or is under one that has.
    is_required_by_partition: bool,
}

impl<'a> Attribute<'a> {
    pub fn of(cx: &Context<'_>, class: &Class<'a>) -> Vec<Self> {
        let relations = cx.reader.relations;
        let mut all = match (class.table, &class.index) {
            (Some(entry), _) => {
                let required = entry.not_null_columns();
                list(entry.columns().into_iter().map(|column| Attribute {
                    is_required_by_partition: required.contains(&column.name),
                    ..Self::of_column(cx, column)
                }))
            }
            (_, Some(index)) => Attribute::of_index(cx, index),
            _ if class.kind == 'c' => {
                let row = relations.resolve_type(TypeRef::new(class.oid)).and_then(|ty| ty.row);
                list(row.iter().flat_map(|row| &row.fields).map(|field| Attribute::new(&field.name, field.ty.clone())))
            }
            _ => {
                let system = cx.system_tables.get(&class.oid).map(|table| table.definition().clone());
                let table = system.or_else(|| relations.table(&class.name));
                list(table.iter().flat_map(|table| &table.columns).map(|own| Attribute {
                    collation: own.collation.as_ref().map(|collation| collation.reference.clone()),
                    ..Attribute::new(&own.name, own.ty.clone())
                }))
            }
        };
        (1..).zip(&mut all).for_each(|(number, column)| column.number = number);
        all
    }

    fn new(name: &str, ty: Type) -> Self {
        Attribute { name: name.into(), number: 0, ty, collation: None, stored: None, is_required_by_partition: false }
    }

    pub fn of_column(cx: &Context<'_>, column: &'a Column) -> Self {
        let ty = user_types::column_type(cx.catalog, column).unwrap_or(TypeId::UNKNOWN.into());
        Attribute { collation: column.collation.clone(), stored: Some(column), ..Attribute::new(&column.name, ty) }
    }

    /// Returns the keys of an index, followed by its included columns.
    pub fn of_index(cx: &Context<'_>, index: &IndexEntry<'a>) -> Vec<Self> {
        let table = index.owner.table;
        let column = |id: &ColumnId| {
            Some(Attribute { stored: None, ..Self::of_column(cx, &table.columns[table.position(*id)?]) })
        };
        let keys = index.definition.keys.iter().filter_map(|key| {
            let own = match &key.source {
                KeySource::Column(id) => column(id)?,
                KeySource::Expression { text, name } => {
                    let resolved =
                        StoredText::new(cx.reader.relations, &index.object(), 0, text).and_then(|text| text.resolve());
                    Attribute::new(name, resolved.ok()?.first()?.ty()?.clone())
                }
            };
            let declared = key.collation.as_ref().and_then(|name| print::stored_collation(cx.reader, name));
            Some(Attribute { collation: declared.or(own.collation), ..own })
        });
        list(keys.chain(index.definition.include.iter().filter_map(column)))
    }

    pub fn id(&self) -> ColumnId {
        self.stored.map_or(ColumnId(self.number.unsigned_abs()), |column| column.id)
    }

    pub fn is_required(&self) -> bool {
        self.is_required_by_partition || self.stored.is_some_and(|column| column.not_null)
    }

    pub fn is_generated(&self) -> bool {
        self.stored.is_some_and(|column| column.expression.is_some())
    }

    /// Returns the value of the rows that are older than the column, unless that is NULL.
    fn missing_value(&self) -> Option<String> {
        let column = self.stored.filter(|column| !column.missing.is_null())?;
        match datums::from_column(column.missing.clone(), column, &self.ty).ok()? {
            // Clients read the array through `to_json`, which spells a boolean in this way.
            Datum::Bool(value) => Some(value.to_string()),
            value => value.try_to_text(&Settings::with_zone(&Zone::UTC)).ok(),
        }
    }

    pub fn collation_oid(&self) -> u32 {
        self.collation.as_ref().map_or_else(|| types::collation(self.ty.id.info()), collations::oid)
    }

    /// Returns the sequence of a serial or identity column.
    pub fn sequence(&self) -> Option<RelationId> {
        self.stored?.generated.as_ref().map(|(Generated::Always(id) | Generated::ByDefault(id))| *id)
    }

    /// Returns the kind of an identity column, as its code in `pg_attribute` and its keywords.
    pub fn identity(&self, catalog: &Catalog) -> Option<(&'static str, &'static str)> {
        let column = self.stored.filter(|column| catalog.sequences().is_identity(column))?;
        Some(if matches!(column.generated, Some(Generated::Always(_))) { ("a", "ALWAYS") } else { ("d", "BY DEFAULT") })
    }

    fn view_default<'c>(&self, catalog: &'c Catalog, class: &Class<'_>) -> Option<&'c String> {
        catalog.view_options().get(&class.id)?.defaults.get(&usize::try_from(self.number - 1).ok()?)
    }

    pub fn has_default(&self, catalog: &Catalog, class: &Class<'_>) -> bool {
        let Some(column) = self.stored else { return self.view_default(catalog, class).is_some() };
        !catalog.sequences().is_identity(column)
            && (column.generated.is_some() || column.default.is_some() || self.is_generated())
    }

    /// Returns the default or the generation expression as SQL.
    pub fn default_expression(&self, cx: &Context<'_>, class: &Class<'_>) -> Option<String> {
        if let Some(column) = self.stored {
            return print::column_default(cx.reader, class.id, column);
        }
        Some(texts::show(
            cx.reader,
            &ObjectId::Default(class.id, self.id()),
            self.view_default(cx.catalog, class)?,
            false,
        ))
    }
}
