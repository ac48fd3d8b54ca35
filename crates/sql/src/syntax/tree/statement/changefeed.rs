//! Atoll's statements about changefeeds.
//!
//! Invariant: a list of tables is never empty.

use crate::syntax::tree::{Name, QualifiedName, StorageOption};

#[derive(Clone, PartialEq, Debug)]
pub enum ChangefeedAction {
    Create(CreateChangefeed),
    /// `ALTER CHANGEFEED name FOR table, …`
    SetTables(Vec<QualifiedName>),
    Pause,
    Resume,
    SkipGap,
    /// `ALTER CHANGEFEED name RESTART [WITH (…)]`
    Restart(Vec<StorageOption>),
    Drop {
        if_exists: bool,
    },
}

/// `CREATE CHANGEFEED [IF NOT EXISTS] name FOR table, … INTO topic [WITH (…)] [TABLESPACE site]`
#[derive(Clone, PartialEq, Debug)]
pub struct CreateChangefeed {
    pub if_not_exists: bool,
    pub tables: Vec<QualifiedName>,
    pub topic: Name,
    pub options: Vec<StorageOption>,
    pub tablespace: Option<Name>,
}
