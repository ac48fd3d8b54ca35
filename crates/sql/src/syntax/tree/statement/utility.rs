//! COPY, LOCK and the maintenance statements.
//!
//! Invariant: the names and values of options are not checked here.

use crate::syntax::tree::{Dml, Expr, Name, QualifiedName, UtilityOption};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub struct CopyStatement {
    pub relation: CopyRelation,
    /// COPY FROM, as opposed to COPY TO.
    pub from: bool,
    pub location: CopyLocation,
    pub options: Vec<UtilityOption>,
    pub filter: Option<Expr>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum CopyRelation {
    Table { name: QualifiedName, columns: Vec<Name> },
    Query(Dml),
}

#[derive(Clone, PartialEq, Debug)]
pub enum CopyLocation {
    /// STDIN or STDOUT.
    Client,
    File(SmolStr),
    Program(SmolStr),
}

phrases! {
    /// The mode of a table lock.
    TableLockMode {
        AccessShare = "ACCESS SHARE",
        RowShare = "ROW SHARE",
        RowExclusive = "ROW EXCLUSIVE",
        ShareUpdateExclusive = "SHARE UPDATE EXCLUSIVE",
        ShareRowExclusive = "SHARE ROW EXCLUSIVE",
        Share = "SHARE",
        Exclusive = "EXCLUSIVE",
        AccessExclusive = "ACCESS EXCLUSIVE",
    }
}

/// The arguments of VACUUM or ANALYZE.
#[derive(Clone, PartialEq, Debug)]
pub struct Maintenance {
    pub options: Vec<UtilityOption>,
    /// Each table with its list of columns. If there are none, the statement applies to all tables.
    pub tables: Vec<(QualifiedName, Vec<Name>)>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Reindex {
    pub scope: ReindexScope,
    pub name: QualifiedName,
    /// Includes CONCURRENTLY.
    pub options: Vec<UtilityOption>,
}

phrases! {
    ReindexScope {
        Index = "INDEX",
        Table = "TABLE",
        Schema = "SCHEMA",
        Database = "DATABASE",
        System = "SYSTEM",
    }
}
