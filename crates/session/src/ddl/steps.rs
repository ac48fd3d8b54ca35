//! The result of binding a DDL statement.
//!
//! Invariant: the steps run in order within one transaction, and each sees the catalog that the previous ones produced.

use atoll_model::{Catalog, CatalogCommand, Error, RelationName, Result, Table, TableChange};
use atoll_ports::session::Notice;
use atoll_sql::syntax::tree::Dml;

/// One step in the execution of a DDL statement.
#[derive(Clone, Debug)]
pub(crate) enum DdlStep {
    /// Changes the catalog.
    Apply(CatalogCommand),
    /// Runs a validation query against the catalog produced by the preceding steps. Fails if it returns a row.
    Check {
        /// The tables to lock against writes until the schema change is complete.
        locked_tables: Vec<RelationName>,
        /// The query.
        query: Dml,
        /// The error to raise if the query returns a row.
        error: Error,
    },
    /// Runs a statement, such as copying rows from an old table to a new one.
    Run(Dml),
    /// Sets the next value of the counter that a preceding [`CatalogCommand::RestartSequence`] has created.
    Restart {
        /// The sequence name.
        sequence: RelationName,
        /// The next value.
        value: i64,
    },
}

/// A DDL statement after binding.
#[derive(Clone, Debug)]
pub(crate) struct BoundDdl {
    /// The steps, executed in order within one transaction.
    pub(crate) steps: Vec<DdlStep>,
    /// Notices for the client.
    pub(crate) notices: Vec<Notice>,
    /// The command tag.
    pub(crate) tag: &'static str,
}

impl BoundDdl {
    /// Creates a statement without steps.
    pub(crate) fn empty(tag: &'static str) -> Self {
        BoundDdl { steps: vec![], notices: vec![], tag }
    }

    /// Creates a statement with a single catalog command.
    pub(crate) fn single(tag: &'static str, command: CatalogCommand) -> Self {
        BoundDdl { steps: vec![DdlStep::Apply(command)], notices: vec![], tag }
    }

    /// Creates a statement that only emits a notice explaining why it is skipped.
    pub(crate) fn skipped(tag: &'static str, sqlstate: &'static str, message: String) -> Self {
        let mut bound = BoundDdl::empty(tag);
        bound.notice(sqlstate, message);
        bound
    }

    /// Adds a NOTICE.
    pub(crate) fn notice(&mut self, sqlstate: &'static str, message: String) {
        self.notices.push(Notice { severity: "NOTICE", sqlstate, message, hint: None });
    }

    /// Adds a WARNING.
    pub(crate) fn warning(&mut self, sqlstate: &'static str, message: String) {
        self.notices.push(Notice { severity: "WARNING", sqlstate, message, hint: None });
    }

    /// Appends a catalog command.
    pub(crate) fn apply(&mut self, command: CatalogCommand) {
        self.steps.push(DdlStep::Apply(command));
    }

    /// Appends a change of a table.
    pub(super) fn alter(&mut self, table: &Table, change: TableChange) {
        self.apply(CatalogCommand::AlterTable { table: table.name.clone(), change });
    }

    /// Creates the result of IF NOT EXISTS for an existing relation.
    pub(super) fn skipped_existing(tag: &'static str, name: &str) -> Self {
        BoundDdl::skipped(tag, "42P07", format!("relation \"{name}\" already exists, skipping"))
    }

    /// Creates the result of IF EXISTS for a missing relation.
    pub(super) fn skipped_missing(tag: &'static str, name: &str) -> Self {
        BoundDdl::skipped(tag, "00000", format!("relation \"{name}\" does not exist, skipping"))
    }
}

/// The catalog that the steps of a partly bound statement would produce.
pub(super) struct CatalogPreview {
    catalog: Catalog,
    applied_steps: usize,
}

impl CatalogPreview {
    pub(super) fn new(catalog: &Catalog) -> Self {
        CatalogPreview { catalog: catalog.clone(), applied_steps: 0 }
    }

    /// Applies the steps that `bound` has gained since the last call.
    pub(super) fn after(&mut self, bound: &BoundDdl) -> Result<&Catalog> {
        for step in &bound.steps[self.applied_steps..] {
            if let DdlStep::Apply(command) = step {
                self.catalog = self.catalog.apply(command)?;
            }
        }
        self.applied_steps = bound.steps.len();
        Ok(&self.catalog)
    }
}
