//! Atoll's statements about sites, fragments and nodes.
//!
//! Invariant: `wait` is true unless the statement says `WITH (wait = false)`.

use crate::syntax::tree::{Expr, ForeignOption, Name, QualifiedName, TableReference};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub enum ClusterOperation {
    ChangeLayout(Box<super::ChangeLayout>),
    /// `CANCEL LAYOUT CHANGE OF TABLE table`
    CancelLayoutChange(QualifiedName),
    /// `MOVE FRAGMENT fragment [FROM site] TO site`
    MoveFragment {
        fragment: FragmentName,
        from: Option<Name>,
        to: Name,
        wait: bool,
    },
    /// `CANCEL MOVE OF FRAGMENT fragment`
    CancelMove(FragmentName),
    /// `REBUILD FRAGMENT fragment AT site`
    RebuildFragment {
        fragment: FragmentName,
        site: Name,
        wait: bool,
    },
    AcceptDataLoss(DataLossScope),
    /// `REOPEN SITE group FROM member [ACCEPT DATA LOSS]`
    ReopenSite {
        group: Name,
        member: Name,
        accepts_loss: bool,
    },
    /// `SPLIT FRAGMENT fragment [AT (value, …)]`
    SplitFragment {
        fragment: FragmentName,
        at: Vec<Expr>,
    },
    /// `SPLIT HOT FRAGMENTS [OF table]`
    SplitHotFragments(Option<QualifiedName>),
    /// `MERGE FRAGMENTS first, second [OF table]`
    MergeFragments {
        first: Name,
        second: Name,
        table: Option<Name>,
    },
    /// `ALTER TABLE table SALT KEY (value, …) INTO n BUCKETS`
    SaltKey {
        table: QualifiedName,
        key: Vec<Expr>,
        buckets: u64,
    },
    /// `ALTER TABLE table UNSALT KEY (value, …)`
    UnsaltKey {
        table: QualifiedName,
        key: Vec<Expr>,
    },
    ResetFragmentStatistics,
    /// `ADD NODE 'host:port'`
    AddNode(SmolStr),
    DrainNode {
        node: u16,
        wait: bool,
    },
    RemoveNode {
        node: u16,
        wait: bool,
    },
    Rebalance {
        wait: bool,
    },
    /// `ALTER CLUSTER SET name = value`
    SetSetting(Name, SmolStr),
    /// `ALTER CLUSTER RESET name`, or `RESET ALL` without a name.
    ResetSetting(Option<Name>),
    /// `VERIFY TABLE table, …`. The list is empty for `VERIFY [ALL]`.
    Verify(Vec<QualifiedName>),
    Backup(super::BackupAction, super::BackupLocation),
    Standby(super::StandbyAction),
}

/// `fragment [OF table]`
#[derive(Clone, PartialEq, Debug)]
pub struct FragmentName {
    pub name: Name,
    pub table: Option<Name>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum DataLossScope {
    /// `FOR FRAGMENT fragment [USING site]`
    Fragment { fragment: FragmentName, using: Option<Name> },
    /// `FOR TABLE table`
    Table(Name),
    /// `ON SITE site`
    Site(Name),
    /// `IN REGION region`
    Region(Name),
}

#[derive(Clone, PartialEq, Debug)]
pub struct ImportForeignSchema {
    pub schema: Name,
    pub tables: ImportFilter,
    pub server: Name,
    /// Unlike in PostgreSQL, INTO is optional.
    pub into: Option<Name>,
    pub options: Vec<ForeignOption>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ImportFilter {
    All,
    LimitTo(Vec<TableReference>),
    Except(Vec<TableReference>),
}
