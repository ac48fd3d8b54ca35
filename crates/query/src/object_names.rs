//! Converts between the object IDs that `regclass` and similar columns store, and the names that clients see.
//!
//! Invariant: names follow the session's search path, and reveal nothing of a database that it may not see.

use crate::access::Identity;
use crate::names::SearchPath;
use crate::schema::Definitions;
use crate::system::members::TableEntry;
use crate::system::{Reader, lookup};
use crate::{datums, user_types};
use atoll_model::{Catalog, Column, RelationName, Result, SqlType, Table, Value, Zone};
use atoll_ports::session::{ResultColumn, TypeCodec};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, NO_MODIFIER, Type};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The objects that a session can name.
#[derive(Clone)]
pub(crate) struct ObjectNames {
    definitions: Arc<Definitions>,
    path: SearchPath,
}

impl ObjectNames {
    /// Returns the names, if one of the columns needs them.
    pub(crate) fn for_columns(columns: &[Column], definitions: &Arc<Definitions>, identity: &Identity) -> Option<Self> {
        columns.iter().any(Column::holds_object_ids).then(|| ObjectNames::new(definitions, identity))
    }

    pub(crate) fn new(definitions: &Arc<Definitions>, identity: &Identity) -> Self {
        ObjectNames {
            definitions: definitions
                .visible_part(identity, || definitions.catalog().clone())
                .unwrap_or_else(|| definitions.clone()),
            path: SearchPath::new(definitions.catalog(), identity),
        }
    }

    /// Reads the name of an object, or an array of names.
    pub(crate) fn parse(&self, text: &str, ty: &Type) -> Result<Datum> {
        let text_type = ty.id.element().map_or(TypeId::TEXT, |_| TypeId::TEXT_ARRAY);
        let names = Datum::parse(text, &text_type.into(), &datums::STORED_FORM)?;
        self.resolve(&names, ty, |reader, alias, name| lookup::read(reader, alias, name.get()?))
    }

    /// Replaces a value, or each element of an array, with the object whose ID `find` returns for it.
    fn resolve(&self, value: &Datum, ty: &Type, find: fn(&Reader<'_>, TypeId, &Datum) -> Result<u32>) -> Result<Datum> {
        let reader = Reader::new(&*self.definitions, self.path.clone());
        let alias = ty.id.element().unwrap_or(ty.id);
        let named = |value: &Datum| match value {
            Datum::Null => Ok(Datum::Null),
            _ => find(&reader, alias, value).map(|oid| lookup::named(&reader, alias, oid)),
        };
        if let Datum::Array(array) = value { array.map(alias, named).map(Datum::from) } else { named(value) }
    }
}

/// Like [`datums::from_column`], and adds the names to object IDs.
pub(crate) fn from_column(names: Option<&ObjectNames>, value: Value, column: &Column, ty: &Type) -> Result<Datum> {
    match names.filter(|_| column.holds_object_ids()) {
        Some(names) => names.resolve(&datums::from_column(value, column, ty)?, ty, |_, _, oid| oid.get()),
        None => datums::from_column(value, column, ty),
    }
}

/// Converts a stored value of a column with object IDs to `text` or `text[]`. Names outside `public` are qualified.
pub fn to_names(definitions: &Arc<Definitions>, table: &Table, column: &Column, value: Value) -> Result<Value> {
    let catalog = definitions.catalog();
    let path = SearchPath::stored(catalog, catalog.schemas().database_of(table.name.schema()));
    let names = ObjectNames { definitions: definitions.clone(), path };
    match from_column(Some(&names), value, column, &user_types::column_type(catalog, column)?)? {
        array @ Datum::Array(_) => {
            let texts = Datum::parse(
                &array.try_to_text(&datums::STORED_FORM)?,
                &TypeId::TEXT_ARRAY.into(),
                &datums::STORED_FORM,
            )?;
            datums::to_stored(&texts, &column.type_of_names())
        }
        Datum::Null => Ok(Value::Null),
        id => id.try_to_text(&datums::STORED_FORM).map(Value::Text),
    }
}

/// Maps the OID of each relation in `before` to the one that its name has in `after`, if they differ.
pub fn replaced_oids(before: &Catalog, after: &Catalog) -> BTreeMap<u32, u32> {
    let new = changed_relations(after, before);
    let pairs = changed_relations(before, after).into_iter().filter_map(|(name, oid)| Some((oid, *new.get(&name)?)));
    pairs.filter(|(old, new)| old != new).collect()
}

/// Returns the OIDs of the sequences and tables that differ in `other`, and those of their partitions and indexes.
fn changed_relations(catalog: &Catalog, other: &Catalog) -> BTreeMap<RelationName, u32> {
    let sequences = catalog.sequences().updated_since(other.sequences());
    let mut oids: BTreeMap<_, _> = sequences.map(|(id, sequence)| (sequence.name.clone(), id.0)).collect();
    for (_, table) in catalog.tables().updated_since(other.tables()) {
        for entry in TableEntry::of(catalog, table).with_partitions() {
            oids.insert(entry.name(), entry.oid());
            oids.extend(entry.indexes().iter().map(|index| (table.name.sibling(&index.name), index.oid)));
        }
    }
    oids
}

/// Describes a column to a listener that decodes its stored values, as for COPY FROM.
pub fn input_column(definitions: &Arc<Definitions>, identity: &Identity, column: &Column) -> Result<ResultColumn> {
    let ty = column.declared.map(|declared| user_types::resolve(definitions.catalog(), declared.ty)).transpose()?;
    let codec = ty.map(|ty| match ObjectNames::for_columns(std::slice::from_ref(column), definitions, identity) {
        Some(names) => Arc::new(NameCodec { names, ty }) as Arc<dyn TypeCodec>,
        None => datums::column_codec(&ty),
    });
    Ok(ResultColumn { codec, ..ResultColumn::new(&column.name, column.ty.clone()) })
}

/// Reads the names of objects. Clients see them as `text`, also in the binary format.
struct NameCodec {
    names: ObjectNames,
    ty: Type,
}

impl NameCodec {
    fn text_type(&self) -> Type {
        self.ty.id.element().map_or(TypeId::TEXT, |_| TypeId::TEXT_ARRAY).into()
    }
}

impl fmt::Debug for NameCodec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ty)
    }
}

impl TypeCodec for NameCodec {
    fn oid(&self) -> u32 {
        self.text_type().oid()
    }

    fn is_array(&self) -> bool {
        self.ty.id.element().is_some()
    }

    fn length_and_modifier(&self) -> (i16, i32) {
        (TypeId::TEXT.info().length, NO_MODIFIER)
    }

    fn write_binary(&self, text: &str, zone: &Zone, out: &mut Vec<u8>) -> Result<()> {
        datums::column_codec(&self.text_type()).write_binary(text, zone, out)
    }

    fn read_binary(&self, bytes: &[u8]) -> Result<String> {
        datums::column_codec(&self.text_type()).read_binary(bytes)
    }

    fn to_stored(&self, text: &str, ty: &SqlType, _: &Zone) -> Result<Value> {
        datums::to_stored(&self.names.parse(text, &self.ty)?, ty)
    }
}
