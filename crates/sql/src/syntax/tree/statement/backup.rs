//! Atoll's statements about repositories, backups, restores and standbys.
//!
//! Invariant: URLs and credentials are [`Secret`]s.

use crate::syntax::tree::{ForeignOption, ForeignOptionChange, Name, QualifiedName, Secret};

#[derive(Clone, PartialEq, Debug)]
pub enum RepositoryAction {
    Create { if_not_exists: bool, options: Vec<ForeignOption> },
    Alter(Vec<ForeignOptionChange>),
    Drop { if_exists: bool },
}

#[derive(Clone, PartialEq, Debug)]
pub enum BackupLocation {
    Repository(Name),
    /// `'url' [OPTIONS (…)]`
    Url(Secret, Vec<ForeignOption>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum BackupAction {
    /// `BACKUP TO location [WITH (name = value, …)]`
    Create(Vec<(Name, String)>),
    /// `SHOW BACKUPS IN location`
    List,
    /// `VERIFY BACKUP ['id' | ALL] IN location [WITH (name = value, …)]`
    Verify {
        id: Option<Name>,
        all: bool,
        options: Vec<(Name, String)>,
    },
    Restore(Box<Restore>),
}

/// `RESTORE [TABLE table [AS new_name]] FROM location [AS OF 'time'] [WITH (name = value, …)]`
#[derive(Clone, PartialEq, Debug)]
pub struct Restore {
    pub table: Option<QualifiedName>,
    pub new_name: Option<QualifiedName>,
    pub as_of: Option<String>,
    /// An option without a value has the value `true`.
    pub options: Vec<(Name, String)>,
}

/// The statements that change between the roles of primary and standby.
#[derive(Clone, PartialEq, Debug)]
pub enum StandbyAction {
    /// `START STANDBY FROM repository [WITH (name = value, …)]`
    Start { repository: Name, options: Vec<(Name, String)> },
    /// `PROMOTE [AS OF 'time'] [WITH (name = value, …)]`
    Promote { as_of: Option<String>, options: Vec<(Name, String)> },
    /// `DEMOTE [WITH (name = value, …)]`
    Demote(Vec<(Name, String)>),
}
