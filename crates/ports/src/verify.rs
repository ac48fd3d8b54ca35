//! The results of VERIFY: differences between replicas and the catalog, and between replicas of one fragment.
//!
//! Invariant: every replica is either counted in [`Summary::replicas`] or has a finding that explains why it was not
//! checked.

/// An event in the output stream of a verification.
#[derive(Clone, Debug, PartialEq)]
pub enum VerifyEvent {
    /// A problem was found.
    Finding(Finding),
    /// A table has been checked completely.
    Table(Summary),
}

/// A problem found by VERIFY.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    /// The table, or `None` if the finding concerns a whole site.
    pub table: Option<String>,
    /// The fragment, or `None` if the finding concerns a whole site.
    pub fragment: Option<String>,
    /// The site.
    pub site: String,
    /// The kind of problem.
    pub kind: FindingKind,
    /// The affected object: the first few row keys, a column, an index, a table or a prepared transaction.
    pub object: Option<String>,
    /// The number of affected rows, if applicable.
    pub rows: Option<u64>,
    /// A description of the actual and expected state.
    pub detail: String,
}

/// Kinds of findings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FindingKind {
    /// The table on the site does not match its definition.
    Drift,
    /// Rows that belong to another fragment, or to none.
    Misplaced,
    /// Rows that exist in another replica but not in this one.
    Missing,
    /// Rows that exist in this replica but not in another.
    Extra,
    /// Rows whose values differ from those in another replica.
    Different,
    /// The replica cannot be read.
    Unreadable,
    /// The site cannot be reached.
    Unavailable,
    /// A prepared transaction that will not be resolved automatically.
    Orphaned,
}

impl FindingKind {
    /// Returns the name shown in results.
    pub fn name(self) -> &'static str {
        match self {
            FindingKind::Drift => "drift",
            FindingKind::Misplaced => "misplaced",
            FindingKind::Missing => "missing",
            FindingKind::Extra => "extra",
            FindingKind::Different => "different",
            FindingKind::Unreadable => "unreadable",
            FindingKind::Unavailable => "unavailable",
            FindingKind::Orphaned => "orphaned",
        }
    }
}

/// The totals for one verified table.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Summary {
    /// The table.
    pub table: String,
    /// The number of fragments.
    pub fragments: u64,
    /// The number of replicas checked.
    pub replicas: u64,
    /// The number of rows that were compared with another replica.
    pub compared: u64,
    /// The number of findings.
    pub findings: u64,
}
