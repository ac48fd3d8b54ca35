//! The rows of a system table while they are generated.
//!
//! Invariant: in the row of a built-in object, the values that were exported from PostgreSQL replace the computed ones.

use crate::system::lookup::built_in_function_name;
use atoll_sql::algebra::Table;
use atoll_sql::catalog::TypeId;
use atoll_sql::catalog::reference::BuiltInRows;
use atoll_sql::types::Datum;

/// The rows of a table, which are filled column by column.
pub(super) struct Rows<'a> {
    table: &'a Table,
    is_read: Vec<bool>,
    /// The exported values, with the index of each of their columns that is read.
    exported: Option<(&'static BuiltInRows, Vec<Option<usize>>)>,
    complete: Vec<Vec<Datum>>,
    row: Vec<Datum>,
    column: usize,
}

impl<'a> Rows<'a> {
    pub fn new(table: &'a Table, read: &[usize]) -> Self {
        let mut is_read: Vec<bool> = (0..table.columns.len()).map(|index| read.contains(&index)).collect();
        let index_if_read = |name: &str| read.iter().copied().find(|own| *own != 0 && table.columns[*own].name == name);
        let exported = BuiltInRows::of(&table.name).and_then(|rows| {
            let indexes: Vec<Option<usize>> = rows.columns.iter().map(|name| index_if_read(name)).collect();
            indexes.iter().any(Option::is_some).then_some((rows, indexes))
        });
        // The first column identifies the object.
        is_read[0] |= exported.is_some();
        Rows { table, is_read, exported, complete: vec![], row: vec![Datum::Null; table.columns.len()], column: 0 }
    }

    pub fn is_read(&self) -> bool {
        self.is_read[self.column]
    }

    pub fn set(&mut self, value: impl Cell) {
        self.row[self.column] = value.datum(self.table.columns[self.column].ty.id);
    }

    pub fn advance(&mut self) {
        self.column = (self.column + 1) % self.row.len();
        if self.column == 0 {
            self.apply_exported();
            self.complete.push(std::mem::replace(&mut self.row, vec![Datum::Null; self.table.columns.len()]));
        }
    }

    fn apply_exported(&mut self) {
        let Some((rows, indexes)) = &self.exported else { return };
        let (Datum::Oid(oid) | Datum::NamedOid(oid, _)) = self.row[0] else { return };
        for (text, index) in rows.values(oid).zip(indexes) {
            if let Some(index) = index.filter(|_| !text.is_empty()) {
                self.row[index] = exported_value(text, self.table.columns[index].ty.id);
            }
        }
    }

    pub fn finish(self) -> Vec<Vec<Datum>> {
        self.complete
    }
}

/// Reads an exported value. A function is given by its OID.
pub(super) fn exported_value(text: &str, ty: TypeId) -> Datum {
    let number = || text.parse::<u32>().unwrap_or_default();
    match ty {
        TypeId::BOOL => Datum::Bool(text == "t"),
        TypeId::CHAR => Datum::Char(text.bytes().next().unwrap_or(0)),
        TypeId::FLOAT4 => Datum::Float4(text.parse().unwrap_or_default()),
        TypeId::INT2 => Datum::Int2(text.parse().unwrap_or_default()),
        TypeId::INT4 => Datum::Int4(text.parse().unwrap_or_default()),
        TypeId::OID => Datum::Oid(number()),
        TypeId::REGPROC => Datum::NamedOid(number(), built_in_function_name(number()).unwrap_or("-").into()),
        _ => text.into(),
    }
}

/// A Rust value that adapts to the type of its column.
pub(super) trait Cell {
    fn datum(self, ty: TypeId) -> Datum;
}
