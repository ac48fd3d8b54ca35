//! The statements of statistics objects, event triggers and text search objects.

use crate::syntax::tree::{Expr, FiringMode, Name, QualifiedName, StorageOption};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub enum AuxiliaryStatement {
    CreateStatistics(CreateStatistics),
    /// ALTER STATISTICS … SET STATISTICS. DEFAULT is stored as -1.
    AlterStatistics {
        name: QualifiedName,
        if_exists: bool,
        target: i32,
    },
    CreateEventTrigger(CreateEventTrigger),
    AlterEventTrigger {
        name: QualifiedName,
        mode: FiringMode,
    },
    CreateConfiguration {
        name: QualifiedName,
        options: Vec<StorageOption>,
    },
    AlterConfiguration {
        name: QualifiedName,
        /// The token types. REPLACE without any applies to all.
        tokens: Vec<Name>,
        change: MappingChange,
    },
    CreateDictionary {
        name: QualifiedName,
        options: Vec<StorageOption>,
    },
    AlterDictionary {
        name: QualifiedName,
        options: Vec<StorageOption>,
    },
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateStatistics {
    pub name: Option<QualifiedName>,
    pub if_not_exists: bool,
    pub kinds: Vec<Name>,
    /// The columns and expressions.
    pub keys: Vec<Expr>,
    pub table: QualifiedName,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateEventTrigger {
    pub name: Name,
    pub event: Name,
    /// Each `variable IN (value, …)` after WHEN.
    pub filters: Vec<(Name, Vec<SmolStr>)>,
    pub function: QualifiedName,
}

/// A change to the dictionaries of a text search configuration.
#[derive(Clone, PartialEq, Debug)]
pub enum MappingChange {
    Add(Vec<QualifiedName>),
    Alter(Vec<QualifiedName>),
    /// The old and the new dictionary.
    Replace(Box<[QualifiedName; 2]>),
    Drop {
        if_exists: bool,
    },
}
