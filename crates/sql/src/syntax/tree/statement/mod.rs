//! Statements. This file lists them all; the other files hold the larger ones, by subject.
//!
//! Invariant: noise words leave no trace, and an alternative spelling has the tree of the usual one. For example, `END`
//! is stored as `COMMIT`, and `SET TIME ZONE 'UTC'` as `SET timezone TO 'UTC'`. Only EXPLAIN and CREATE SCHEMA contain
//! other statements, and neither contains itself.

use super::{Dml, Expr, Name, QualifiedName, TableReference};
use smol_str::SmolStr;

/// An enum whose values are fixed sequences of keywords. The parser and the deparser share its spellings.
pub trait Phrase: Copy + 'static {
    /// All values. The parser tries them in this order.
    const ALL: &'static [Self];

    /// The keywords, in upper case and separated by single spaces.
    fn keywords(self) -> &'static str;
}

/// Declares an enum and implements [`Phrase`] for it.
macro_rules! phrases {
    ($(#[$meta:meta])* $name:ident { $($(#[$variant_meta:meta])* $variant:ident = $keywords:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[$variant_meta])* $variant,)+
        }

        impl $crate::syntax::tree::Phrase for $name {
            const ALL: &'static [Self] = &[$(Self::$variant,)+];

            fn keywords(self) -> &'static str {
                match self {
                    $(Self::$variant => $keywords,)+
                }
            }
        }
    };
}

mod alter_table;
mod auxiliary;
mod backup;
mod changefeed;
mod cluster;
mod definition;
mod function;
mod layout;
mod object;
mod option;
mod publication;
mod role;
mod service;
mod session;
mod subscription;
mod table;
mod utility;

pub use alter_table::*;
pub use auxiliary::*;
pub use backup::*;
pub use changefeed::*;
pub use cluster::*;
pub use definition::*;
pub use function::*;
pub use layout::*;
pub use object::*;
pub use option::*;
pub use publication::*;
pub use role::*;
pub use service::*;
pub use session::*;
pub use subscription::*;
pub use table::*;
pub use utility::*;

#[derive(Clone, PartialEq, Debug)]
pub enum Statement {
    Dml(Dml),

    // Sessions.
    Transaction(TransactionControl),
    Set {
        local: bool,
        setting: Setting,
    },
    /// `None` for RESET ALL.
    Reset(Option<Name>),
    /// `None` for SHOW ALL.
    Show(Option<Name>),
    Discard(DiscardTarget),
    /// `names` is empty for ALL.
    SetConstraints {
        names: Vec<QualifiedName>,
        deferred: bool,
    },
    Prepare(Box<Prepare>),
    Execute(Execute),
    /// `None` for DEALLOCATE ALL.
    Deallocate(Option<Name>),
    DeclareCursor(Box<DeclareCursor>),
    Fetch {
        direction: FetchDirection,
        cursor: Name,
    },
    Move {
        direction: FetchDirection,
        cursor: Name,
    },
    /// `None` for CLOSE ALL.
    CloseCursor(Option<Name>),
    Listen(Name),
    /// `None` for `UNLISTEN *`.
    Unlisten(Option<Name>),
    Notify {
        channel: Name,
        payload: Option<SmolStr>,
    },

    // Utilities.
    Explain {
        options: Vec<UtilityOption>,
        statement: Box<Statement>,
    },
    Copy(Box<CopyStatement>),
    /// `UNDO TRANSACTION 'id' [WITH (name = value, …)]`
    UndoTransaction {
        id: SmolStr,
        options: Vec<(Name, String)>,
    },
    Lock {
        tables: Vec<TableReference>,
        mode: TableLockMode,
        no_wait: bool,
    },
    Truncate {
        tables: Vec<TableReference>,
        restart_identity: bool,
        cascade: bool,
    },
    Vacuum(Maintenance),
    Analyze(Maintenance),
    Checkpoint,
    Reindex(Box<Reindex>),
    Cluster {
        options: Vec<UtilityOption>,
        table: Option<QualifiedName>,
        index: Option<Name>,
    },
    Do {
        language: Option<Name>,
        code: SmolStr,
    },
    /// The expression is a function call.
    Call(Box<Expr>),

    // Schema objects.
    /// CREATE TABLE, CREATE MATERIALIZED VIEW and CREATE TOPIC.
    CreateTable(Box<CreateTable>),
    /// ALTER TABLE, and its subcommands for indexes, sequences, views, materialized views, topics and composite types.
    AlterTable(Box<AlterTable>),
    RefreshMaterializedView {
        name: QualifiedName,
        concurrently: bool,
        with_data: bool,
    },
    CreateIndex(Box<CreateIndex>),
    CreateView(Box<CreateView>),
    CreateSequence(Box<CreateSequence>),
    AlterSequence {
        name: QualifiedName,
        if_exists: bool,
        options: Vec<SequenceOption>,
    },
    CreateSchema(Box<CreateSchema>),
    CreateDatabase {
        name: Name,
        options: Vec<UtilityOption>,
    },
    AlterDatabase {
        name: Name,
        action: DatabaseAction,
    },
    CreateType {
        name: QualifiedName,
        definition: TypeDefinition,
    },
    AlterType {
        name: QualifiedName,
        action: TypeAction,
    },
    CreateDomain(Box<CreateDomain>),
    AlterDomain {
        name: QualifiedName,
        action: Box<DomainAction>,
    },
    /// CREATE FUNCTION and CREATE PROCEDURE.
    CreateFunction(Box<CreateFunction>),
    AlterFunction(Box<AlterFunction>),
    CreateAggregate(Box<CreateAggregate>),
    CreateOperator {
        name: QualifiedName,
        options: Vec<StorageOption>,
    },
    CreateCast(Box<CreateCast>),
    CreateTrigger(Box<CreateTrigger>),
    CreatePolicy {
        policy: Box<Policy>,
        permissive: bool,
        command: PolicyCommand,
    },
    AlterPolicy(Box<Policy>),
    CreateExtension(Box<CreateExtension>),
    /// ALTER EXTENSION … UPDATE
    UpdateExtension {
        name: Name,
        version: Option<SmolStr>,
    },
    /// ALTER EXTENSION … ADD or DROP
    ExtensionMember {
        extension: Name,
        object: Box<Object>,
        is_added: bool,
    },
    /// `FROM other` is stored as the option `from`.
    CreateCollation {
        name: QualifiedName,
        if_not_exists: bool,
        options: Vec<StorageOption>,
    },
    Publication(Name, Box<PublicationAction>),
    Auxiliary(Box<AuxiliaryStatement>),
    AlterObject(Box<AlterObject>),
    Drop(DropObjects),
    Comment {
        object: Box<Object>,
        text: Option<SmolStr>,
    },
    ImportForeignSchema(Box<ImportForeignSchema>),

    // Roles and privileges.
    /// CREATE ROLE, USER or GROUP. CREATE USER adds LOGIN unless LOGIN or NOLOGIN is given.
    CreateRole {
        name: Name,
        if_not_exists: bool,
        options: Vec<RoleOption>,
    },
    AlterRole {
        role: RoleName,
        options: Vec<RoleOption>,
    },
    /// `role` is `None` for ALL.
    AlterRoleSetting {
        role: Option<RoleName>,
        database: Option<Name>,
        change: Box<SettingChange>,
    },
    /// ALTER GROUP … ADD USER or DROP USER.
    AlterGroup {
        group: RoleName,
        add: bool,
        members: Vec<RoleName>,
    },
    DropRole {
        roles: Vec<RoleName>,
        if_exists: bool,
    },
    /// GRANT or REVOKE of privileges.
    Grant(Box<Grant>),
    /// GRANT or REVOKE of membership in roles.
    GrantRole {
        roles: Vec<Name>,
        change: GrantChange,
    },
    AlterDefaultPrivileges {
        roles: Vec<RoleName>,
        schemas: Vec<Name>,
        grant: Box<Grant>,
    },
    ReassignOwned {
        from: Vec<RoleName>,
        to: RoleName,
    },
    DropOwned {
        roles: Vec<RoleName>,
        cascade: bool,
    },

    // Atoll's own statements.
    CreateSite {
        name: Name,
        if_not_exists: bool,
        engine: Option<Name>,
        options: Vec<ForeignOption>,
    },
    AlterSite {
        name: Name,
        changes: Vec<ForeignOptionChange>,
    },
    Repository(Name, Box<RepositoryAction>),
    ClusterOperation(Box<ClusterOperation>),
    CreateEndpoint(Box<CreateEndpoint>),
    Changefeed(Name, Box<ChangefeedAction>),
    Subscription(Name, Box<SubscriptionAction>),
    CreateConsumer(Box<CreateConsumer>),
    AlterConsumer {
        name: Name,
        action: ConsumerAction,
    },
    ShowCreate(Box<Object>),

    /// A statement of PostgreSQL that has no tree. Only its first words have been checked.
    Unsupported {
        command: &'static str,
        text: String,
    },
}
