//! Makes the `regclass` and similar values in the copy of a database name the objects of the copy.
//!
//! Invariant: a value that names no object of the template is kept.

use crate::system::members::TableEntry;
use crate::system::reader::{type_oid, type_ref};
use crate::{datums, user_types};
use atoll_model::{Catalog, Column, CopiedIds, Result, Row, Table, Value};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;
use std::collections::BTreeMap;

/// Translates the object IDs in rows.
pub(crate) struct ObjectIdTranslator {
    ids: CopiedIds,
    /// The OIDs of indexes, which are derived from those of their tables and partitions.
    indexes: BTreeMap<u32, u32>,
}

impl ObjectIdTranslator {
    /// `catalog` has both the template and its copy.
    pub(crate) fn new(catalog: &Catalog, ids: CopiedIds) -> Self {
        let index_oids = |table: &Table| -> Vec<u32> {
            let entries = TableEntry::of(catalog, table).with_partitions();
            entries.into_iter().flat_map(TableEntry::indexes).map(|index| index.oid).collect()
        };
        let mut indexes = BTreeMap::new();
        for old in catalog.tables().values() {
            if let Some(new) = ids.copy_of(old.id).and_then(|id| catalog.tables().get(&id)) {
                indexes.extend(index_oids(old).into_iter().zip(index_oids(new)));
            }
        }
        ObjectIdTranslator { ids, indexes }
    }

    /// Translates the columns of `table` that [hold object IDs](Column::holds_object_ids).
    pub(crate) fn translate_rows(&self, catalog: &Catalog, table: &Table, rows: &mut [Row]) -> Result<()> {
        for (position, column) in table.columns.iter().enumerate().filter(|(_, column)| column.holds_object_ids()) {
            self.translate_column(catalog, column, rows.iter_mut().map(|row| &mut row[position]))?;
        }
        Ok(())
    }

    fn translate_column<'v>(
        &self,
        catalog: &Catalog,
        column: &Column,
        values: impl Iterator<Item = &'v mut Value>,
    ) -> Result<()> {
        let ty = user_types::column_type(catalog, column)?;
        let alias = ty.id.element().unwrap_or(ty.id);
        let translate = |id: &Datum| -> Result<Datum> {
            if id.is_null() { Ok(Datum::Null) } else { Ok(Datum::Oid(self.translate(alias, id.get()?))) }
        };
        for value in values {
            let new = match datums::from_column(value.clone(), column, &ty)? {
                Datum::Array(array) => Datum::from(array.map(TypeId::OID, translate)?),
                id => translate(&id)?,
            };
            *value = datums::to_stored(&new, &column.ty)?;
        }
        Ok(())
    }

    /// `alias` determines the kind of object, because an index and an array type can have the same OID.
    fn translate(&self, alias: TypeId, oid: u32) -> u32 {
        match alias {
            TypeId::REGCLASS => self.indexes.get(&oid).copied().unwrap_or_else(|| self.ids.oid(oid)),
            TypeId::REGTYPE => {
                let old = type_ref(oid);
                let new = self.ids.type_ref(old);
                if new == old { oid } else { type_oid(new) }
            }
            _ => self.ids.oid(oid),
        }
    }
}
