//! CREATE PUBLICATION, and the forms of ALTER PUBLICATION that no other kind of object has.
//!
//! Invariant: ALTER PUBLICATION has at least one object or option.

use crate::syntax::tree::{Expr, Name, QualifiedName, StorageOption};

#[derive(Clone, PartialEq, Debug)]
pub enum PublicationAction {
    /// `CREATE PUBLICATION name [FOR ALL TABLES | FOR object, …] [WITH (…)]`
    Create { all_tables: bool, objects: Vec<PublicationObject>, options: Vec<StorageOption> },
    /// `ALTER PUBLICATION name ADD object, …`
    Add(Vec<PublicationObject>),
    /// `ALTER PUBLICATION name SET object, …`
    Set(Vec<PublicationObject>),
    /// `ALTER PUBLICATION name DROP object, …`
    Drop(Vec<PublicationObject>),
    /// `ALTER PUBLICATION name SET (…)`
    SetOptions(Vec<StorageOption>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum PublicationObject {
    /// `TABLE name [(column, …)] [WHERE (condition)]`. ONLY has no effect, because it does not exclude partitions.
    Table { name: QualifiedName, columns: Vec<Name>, filter: Option<Box<Expr>> },
    /// `TABLES IN SCHEMA name`, with `None` for CURRENT_SCHEMA.
    Schema(Option<Name>),
}
