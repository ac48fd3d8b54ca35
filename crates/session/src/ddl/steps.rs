//! The result of binding a DDL statement.
//!
//! Invariant: the steps run in order within one transaction, and each sees the catalog that the previous ones produced.

use super::Binder;
use atoll_model::{CatalogCommand, Error, ObjectCommand, RekeyStep, RelationName, Result, Table, TableChange};
use atoll_ports::session::Notice;
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::Dml;
use std::sync::Arc;

/// One step in the execution of a DDL statement.
#[derive(Clone, Debug)]
pub(crate) enum DdlStep {
    /// Changes the catalog.
    Apply(CatalogCommand),
    /// Changes the catalog without a privilege check, because the binder has authorized the change that implies it.
    Cascade(CatalogCommand),
    /// Like [`DdlStep::Cascade`], for a command that removes or creates the definition of an object that continues to
    /// exist for the user. Event triggers see no drop and no creation, and no default privileges apply.
    Replace(CatalogCommand),
    /// Copies all rows of a table or fragment whose storage is about to be dropped.
    Copy {
        /// The table to lock against writes.
        source: RelationName,
        /// The INSERT.
        statement: Dml,
        /// The INSERT's target, if that is a staging table and no expression changes the values.
        staging: Option<RelationName>,
        /// The role that computes the values. Index expressions, domain constraints and casts always run as the owner.
        role: CopyRole,
    },
    /// Runs a validation query against the catalog produced by the preceding steps. Fails if it returns a row.
    /// Its names are resolved like those of stored SQL text.
    Check {
        /// The tables to lock against writes until the schema change is complete.
        locked_tables: Vec<RelationName>,
        /// The query.
        query: Dml,
        /// The owner of the constraint whose expression the query evaluates. Without one, it calls only built-ins.
        owner: Option<String>,
        /// The error to raise if the query returns a row.
        error: Error,
        /// What the query establishes about the first of the locked tables.
        subject: Validated,
    },
    /// Runs a statement.
    Run(Dml),
    /// Locks a table against writes, and checks that its rows can become those of a partition.
    CheckBounds {
        /// The table.
        table: RelationName,
        /// The bounds of the partition. Those that contain all rows need no scan.
        bounds: atoll_model::PartitionBounds,
        /// The error to raise for a row outside them.
        error: Error,
    },
    /// Sets the next value of the counter that a preceding [`CatalogCommand::RestartSequence`] has created.
    Restart {
        /// The sequence name.
        sequence: RelationName,
        /// The next value, or `None` to continue from the old counter.
        value: Option<i64>,
    },
    /// Makes the sequence of a new column continue after the values that the existing rows have.
    Drawn {
        /// The table.
        table: RelationName,
        /// The column.
        column: String,
        /// The last value.
        last: i64,
    },
}

/// The subject of a [`DdlStep::Check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Validated {
    /// This column has no NULL.
    NotNull(String),
    /// The rows satisfy this CHECK constraint or foreign key.
    Constraint(String),
    /// Something else, for which the query may read all rows.
    Rows,
    /// Something that any one row decides.
    OneRow,
}

impl DdlStep {
    /// Returns the step's catalog command.
    pub(crate) fn command(&self) -> Option<&CatalogCommand> {
        match self {
            DdlStep::Apply(command) | DdlStep::Cascade(command) | DdlStep::Replace(command) => Some(command),
            _ => None,
        }
    }

    /// Returns the shadow columns that the step makes visible.
    pub(crate) fn published_columns(&self) -> &[atoll_model::NewColumn] {
        let Some(CatalogCommand::AlterTable { change: TableChange::Shadows(step), .. }) = self.command() else {
            return &[];
        };
        if let atoll_model::ShadowStep::Publish { columns, .. } = step { columns } else { &[] }
    }

    /// Returns true if the step gives a table the rows of its rekey. The table is empty during the steps before it.
    pub(crate) fn ends_rekey(&self) -> bool {
        matches!(self.command(), Some(CatalogCommand::AlterTable { change: TableChange::Rekey(RekeyStep::Finish), .. }))
    }

    /// Returns true if all objects continue to exist for the user, even those whose [`atoll_model::ObjectId`] changes.
    pub(crate) fn keeps_objects(&self) -> bool {
        matches!(self, DdlStep::Replace(_))
            || matches!(
                self.command(),
                Some(CatalogCommand::Object(ObjectCommand::Rename { .. }) | CatalogCommand::RestartSequence { .. })
            )
    }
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
        self.notices.push(Notice::new("NOTICE", sqlstate, message));
    }

    /// Adds a WARNING.
    pub(crate) fn warning(&mut self, sqlstate: &'static str, message: String) {
        self.notices.push(Notice::new("WARNING", sqlstate, message));
    }

    /// Appends a catalog command.
    pub(crate) fn apply(&mut self, command: CatalogCommand) {
        self.steps.push(DdlStep::Apply(command));
    }

    /// Appends a catalog command that needs no further privilege check.
    pub(crate) fn cascade(&mut self, command: CatalogCommand) {
        self.steps.push(DdlStep::Cascade(command));
    }

    /// Appends a [`DdlStep::Replace`].
    pub(super) fn replace(&mut self, command: CatalogCommand) {
        self.steps.push(DdlStep::Replace(command));
    }

    /// Turns the commands that `bind` appends into [replacements](DdlStep::Replace).
    pub(super) fn replacing(&mut self, bind: impl FnOnce(&mut BoundDdl) -> Result<()>) -> Result<()> {
        let first = self.steps.len();
        bind(self)?;
        for step in &mut self.steps[first..] {
            if let Some(command) = step.command().cloned() {
                *step = DdlStep::Replace(command);
            }
        }
        Ok(())
    }

    /// Appends a change of an object whose owner has been checked.
    pub(super) fn object(&mut self, command: ObjectCommand) {
        self.cascade(CatalogCommand::Object(command));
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

/// The catalog that the steps of a partly bound statement would produce. Its new objects may get other IDs when the
/// steps run, so later steps must refer to them by name.
pub(crate) struct CatalogPreview<'a> {
    binder: &'a Binder<'a>,
    definitions: Arc<Definitions>,
    applied_steps: usize,
}

impl<'a> CatalogPreview<'a> {
    /// Starts from the catalog of `binder`, which includes the steps that `bound` has so far.
    pub(crate) fn new(binder: &'a Binder<'a>, bound: &BoundDdl) -> Self {
        CatalogPreview { binder, definitions: binder.definitions.clone(), applied_steps: bound.steps.len() }
    }

    /// Applies the steps that `bound` has gained since the last call, and returns a binder for the result.
    pub(crate) fn after(&mut self, bound: &BoundDdl) -> Result<Binder<'_>> {
        for command in bound.steps[self.applied_steps..].iter().filter_map(DdlStep::command) {
            self.definitions = Arc::new(Definitions::new(Arc::new(self.definitions.catalog().apply(command)?)));
        }
        self.applied_steps = bound.steps.len();
        Ok(Binder { catalog: self.definitions.catalog(), definitions: &self.definitions, ..*self.binder })
    }

    /// Like [`CatalogPreview::after`], and also returns the new definition of a table.
    pub(super) fn table_after(&mut self, bound: &BoundDdl, name: &RelationName) -> Result<(Binder<'_>, &Table)> {
        let binder = self.after(bound)?;
        let table = binder.catalog.table(name).ok_or_else(|| super::undefined_table(name))?;
        Ok((binder, &**table))
    }
}

/// The role as which a copy computes its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyRole {
    /// The table's owner.
    Owner,
    /// The current role, whose statement supplies an expression in USING or DEFAULT.
    Caller,
}
