//! The tables that store large objects.
//!
//! Invariant: a database has all of its tables or none. The catalog records nothing about a single object.

use crate::{DatabaseId, NewColumn, NewTable, RelationName, SYSTEM_SCHEMA, SqlType};

/// Returns the definitions of a database's tables of large objects, their pages and their comments.
pub fn large_object_tables(database: DatabaseId) -> [NewTable; 3] {
    let table = |part: &str, key: &[&str], others: &[(&str, SqlType)]| {
        let columns = key.iter().map(|name| NewColumn::required(name, SqlType::Int8));
        let columns = columns.chain(others.iter().map(|(name, ty)| NewColumn::required(name, ty.clone())));
        let name = large_object_table(database, part);
        NewTable { fragments: Some(1), ..NewTable::system_table(name, columns.collect(), key) }
    };
    [
        table("objects", &["id"], &[("size", SqlType::Int8), ("version", SqlType::Int8), ("access", SqlType::Text)]),
        table("pages", &["id", "page"], &[("data", SqlType::Bytea)]),
        table("comments", &["id"], &[("comment", SqlType::Text)]),
    ]
}

/// Returns the name of one of the [`large_object_tables`].
pub fn large_object_table(database: DatabaseId, part: &str) -> RelationName {
    RelationName::public(&format!("{SYSTEM_SCHEMA}lo_{}_{part}", database.0))
}
