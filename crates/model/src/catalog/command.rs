//! Changes to the catalog, as data: what DDL binds to, what a single node logs and a cluster replicates.
//!
//! Invariant: a command names objects by name and carries no ids; [`super::Catalog::apply`] hands those out, deterministically.

mod definitions;

pub use definitions::{
    NewColumn, NewForeignKey, NewFragment, NewFragmentation, NewIndex, NewSequence, NewTable, TableChange,
};

use super::{ConsumerDefinition, EndpointDefinition, Privileges, RoleChange, SiteEngine, SuccessionStep};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// One change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CatalogCommand {
    /// CREATE SITE
    CreateSite {
        /// Its name.
        name: String,
        /// Its engine.
        engine: SiteEngine,
        /// Its options.
        options: BTreeMap<String, String>,
    },
    /// ALTER SITE. Whoever applies it has tried the options that come of it.
    AlterSite {
        /// Its name.
        name: String,
        /// What becomes of its options.
        changes: Vec<OptionChange>,
    },
    /// DROP SITE: refused while fragments live there.
    DropSite {
        /// Its name.
        name: String,
    },
    /// CREATE TABLE (with its fragments, unless they are declared later by `PARTITION OF`).
    CreateTable(Box<NewTable>),
    /// CREATE TABLE … PARTITION OF: adds a declared fragment (and the corresponding one to every table derived from it).
    CreateFragment {
        /// The partitioned table.
        table: String,
        /// The new fragment.
        fragment: NewFragment,
    },
    /// DROP TABLE of a declared fragment (DETACH and drop).
    DropFragment {
        /// The fragment's name.
        name: String,
    },
    /// DROP TABLE
    DropTable {
        /// Its name.
        name: String,
        /// Drops views and foreign keys that depend on it as well.
        cascade: bool,
    },
    /// TRUNCATE: every fragment of the tables gets a new id, and so is empty.
    Truncate {
        /// The tables.
        tables: Vec<String>,
        /// Starts the owned sequences anew (as new sequences, in the store's eyes).
        restart_identity: bool,
    },
    /// ALTER TABLE
    AlterTable {
        /// Its name.
        table: String,
        /// What changes.
        change: TableChange,
    },
    /// CREATE INDEX. The rows' entries are built by whoever applies it, before it becomes visible.
    CreateIndex {
        /// The table.
        table: String,
        /// The index.
        index: NewIndex,
    },
    /// MOVE FRAGMENT: begins a copy at another site, of the fragment and of those that correspond to it in co-located tables.
    BeginMove {
        /// The table.
        table: String,
        /// The fragment.
        fragment: String,
        /// The site of the copy that is moved; `None`: the only one.
        from: Option<String>,
        /// Where it goes.
        to: String,
    },
    /// CANCEL MOVE: drops the copies that were begun.
    CancelMove {
        /// The table.
        table: String,
        /// The fragment.
        fragment: String,
    },
    /// Copies that are being built serve from now on. Whoever issues it has made sure that they have all rows.
    PromoteCopy {
        /// The table.
        table: String,
        /// The fragment, with which those go that correspond to it.
        fragment: String,
        /// The site of the copies.
        site: String,
    },
    /// Sets copies at a site aside, as it is down: those that are being built, and those of tables that allow it and have another one.
    SetBehind {
        /// The site.
        site: String,
        /// It will not come back, so no table is asked whether it allows it.
        lost: bool,
    },
    /// The copies at a site that were set aside are built again.
    Rejoin {
        /// The site.
        site: String,
    },
    /// A site has lost committed writes. Its replicas become stale, and fragments without another one become lost.
    LoseSite {
        /// The site.
        site: String,
    },
    /// REBUILD FRAGMENT: a serving replica becomes stale, and catches up from the others.
    RebuildCopy {
        /// The table.
        table: String,
        /// The fragment, together with the corresponding ones of co-located tables.
        fragment: String,
        /// The site of the replica.
        site: String,
    },
    /// ACCEPT DATA LOSS: a lost fragment serves again, with the rows of one replica.
    AcceptLoss {
        /// The table.
        table: String,
        /// The fragment, together with the corresponding ones of co-located tables.
        fragment: String,
        /// The site of the replica that is kept.
        site: String,
    },
    /// A step of a split, of a merge, or of salting a key.
    Succession {
        /// The table that those which lie with it are derived from.
        table: String,
        /// The step.
        step: SuccessionStep,
    },
    /// DROP INDEX
    DropIndex {
        /// Its name.
        name: String,
    },
    /// CREATE VIEW
    CreateView {
        /// Its name.
        name: String,
        /// Names of its columns, or empty.
        columns: Vec<String>,
        /// Its query.
        query: String,
        /// Names of the relations that it reads.
        depends_on: Vec<String>,
        /// OR REPLACE
        replace: bool,
    },
    /// DROP VIEW
    DropView {
        /// Its name.
        name: String,
        /// Drops dependent views as well.
        cascade: bool,
    },
    /// CREATE SEQUENCE
    CreateSequence(NewSequence),
    /// DROP SEQUENCE
    DropSequence {
        /// Its name.
        name: String,
    },
    /// Makes the table of blobs, unless there is one.
    CreateBlobs,
    /// Creates the table of stored responses to requests with an `Idempotency-Key`, unless it exists.
    CreateAnswers,
    /// CREATE ENDPOINT
    CreateEndpoint {
        /// What was said of it.
        definition: Box<EndpointDefinition>,
        /// Names of the relations that its statements name.
        depends_on: Vec<String>,
        /// OR REPLACE
        replace: bool,
    },
    /// DROP ENDPOINT
    DropEndpoint {
        /// Its name.
        name: String,
    },
    /// CREATE TOPIC
    CreateTopic {
        /// Its table, with the columns that every topic has.
        table: Box<NewTable>,
        /// For how many seconds events are kept at least.
        retention: Option<u64>,
        /// Where its events are, if not in its table.
        broker: Option<Box<super::BrokerTopic>>,
    },
    /// CREATE MATERIALIZED VIEW. Whoever applies it brings its rows, if it has a time.
    CreateMaterialized {
        /// Its table.
        table: Box<NewTable>,
        /// Its query.
        query: String,
        /// Names of the relations that the query reads.
        depends_on: Vec<String>,
        /// After how many seconds it is refreshed.
        refresh: Option<u64>,
        /// When its query was run.
        as_of: Option<i64>,
        /// The settings of the creating session.
        settings: Option<super::RefreshSettings>,
    },
    /// REFRESH MATERIALIZED VIEW: empties it. Whoever applies it brings its new rows, if it has a time.
    Refresh {
        /// Its name.
        name: String,
        /// When its query was run.
        as_of: Option<i64>,
    },
    /// ALTER TOPIC … SET (unknown_fields = …)
    SetUnknownFields {
        /// Its name.
        topic: String,
        /// Whether a broker's record may have them.
        ignored: bool,
    },
    /// ALTER MATERIALIZED VIEW … SET (refresh = …)
    SetRefresh {
        /// Its name.
        name: String,
        /// After how many seconds it is refreshed.
        refresh: Option<u64>,
    },
    /// ALTER TOPIC … SET (retention = …)
    SetRetention {
        /// The topic.
        topic: String,
        /// For how many seconds events are kept at least.
        retention: Option<u64>,
    },
    /// CREATE CONSUMER. Whoever applies it lets the events wait that are there already.
    CreateConsumer {
        /// What was said of it.
        definition: Box<ConsumerDefinition>,
        /// Names of the relations that its statements name.
        depends_on: Vec<String>,
        /// OR REPLACE: the events that wait go on waiting.
        replace: bool,
    },
    /// DROP CONSUMER
    DropConsumer {
        /// Its name.
        name: String,
    },
    /// COMMENT ON a table, view or sequence, or a table's column.
    Comment {
        /// The relation.
        relation: String,
        /// The column.
        column: Option<String>,
        /// The comment; `None` removes it.
        text: Option<String>,
    },
    /// CREATE ROLE / CREATE USER
    CreateRole {
        /// Its name.
        name: String,
        /// Its attributes; what is not said is not so, but for INHERIT.
        attributes: RoleChange,
    },
    /// ALTER ROLE
    AlterRole {
        /// Its name.
        name: String,
        /// What changes.
        attributes: RoleChange,
    },
    /// DROP ROLE: refused while it owns relations or has privileges.
    DropRole {
        /// Its name.
        name: String,
    },
    /// GRANT role TO role
    GrantRole {
        /// The role.
        role: String,
        /// Who becomes its member.
        member: String,
        /// WITH ADMIN OPTION
        admin: bool,
        /// Who gives it.
        grantor: String,
    },
    /// REVOKE role FROM role
    RevokeRole {
        /// The role.
        role: String,
        /// Its member.
        member: String,
        /// ADMIN OPTION FOR: the member stays one.
        admin_only: bool,
    },
    /// GRANT privileges. Whoever issues it has made sure that the grantor may.
    Grant(Grant),
    /// REVOKE privileges that the grantor has given.
    Revoke {
        /// What is taken back; `grantable`: GRANT OPTION FOR, the right to give it on alone.
        from: Grant,
        /// CASCADE: what the grantees have given on goes as well.
        cascade: bool,
    },
    /// ALTER TABLE … OWNER TO, of any relation; also how a new one gets its owner.
    SetOwner {
        /// The relation.
        relation: String,
        /// The role.
        owner: String,
    },
    /// A relation gets the owner and the privileges of another, whose place it takes.
    TakeAccess {
        /// The relation.
        relation: String,
        /// Whose.
        from: String,
    },
    /// A table takes the name, the sequences and the views of another, which is dropped.
    ReplaceTable {
        /// The table.
        table: String,
        /// Whose.
        from: String,
    },
    /// REASSIGN OWNED
    ReassignOwned {
        /// The owner so far.
        from: String,
        /// The owner from now on.
        to: String,
    },
    /// DROP OWNED of a role that owns nothing: takes all its privileges back, and what it has given on.
    RevokeAll {
        /// The role.
        role: String,
    },
    /// ALTER SEQUENCE … RESTART: gives the sequence a new id, and with it a new counter. A rollback returns to the old
    /// counter.
    RestartSequence {
        /// The sequence's name.
        name: String,
    },
}

/// Privileges on an object, given or taken back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// A relation's name; `None`: the schema `public`.
    pub relation: Option<String>,
    /// The privileges.
    pub privileges: Privileges,
    /// Who gets them; `None`: PUBLIC.
    pub grantees: Vec<Option<String>>,
    /// Who gives them.
    pub grantor: String,
    /// WITH GRANT OPTION
    pub grantable: bool,
}

/// What becomes of one option. Values may be passwords, so they are not shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OptionChange {
    /// A new option.
    Add(String, String),
    /// Another value of one that is there.
    Set(String, String),
    /// One that goes.
    Drop(String),
}

impl fmt::Debug for OptionChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (change, option) = match self {
            OptionChange::Add(option, _) => ("Add", option),
            OptionChange::Set(option, _) => ("Set", option),
            OptionChange::Drop(option) => ("Drop", option),
        };
        f.debug_tuple(change).field(option).finish()
    }
}
