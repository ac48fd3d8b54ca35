//! Catalog commands. DDL statements are bound to these commands, which a standalone server logs and a cluster
//! replicates.
//!
//! Invariant: a command carries no IDs for new objects. [`Catalog::apply`] assigns them deterministically.

use crate::{
    Auxiliary, BrokerTopic, Catalog, ChangefeedChange, ClusterSettings, Collation, ConsumerDefinition, DatabaseId,
    DefaultKind, EndpointDefinition, HostRuleTexts, LayoutStep, MembershipOptions, NamespaceCommand, NewFragment,
    NewIndex, NewSequence, NewTable, ObjectCommand, ObjectId, OptionChange, Privileges, PublicationCommand,
    RefreshSettings, RelationId, RelationName, RepartitionStep, RepositoryChange, RoleChange, Routine, RuleChange,
    SchemaId, Securable, SiteEngine, TableChange, TypeCommand,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A change to the catalog.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CatalogCommand {
    /// Replaces the [stored texts](crate::Texts::all) of objects, after a rename.
    ReplaceTexts(Vec<(ObjectId, Vec<String>)>),
    /// CREATE FUNCTION, PROCEDURE or AGGREGATE, and ALTER FUNCTION.
    DefineRoutine {
        /// The definition. Its ID is ignored.
        routine: Box<Routine>,
        /// True to replace the routine that has the same signature.
        replace: bool,
    },
    /// Changes the triggers, policies or options of a table or view.
    Rule(RelationName, RuleChange),
    /// Creates, alters or drops a repository.
    Repository(RepositoryChange),
    /// ALTER CLUSTER. The caller must have read the previous settings under the catalog lock.
    SetClusterSettings(ClusterSettings),
    /// Replaces the host rules and the maps. The caller must have checked them under the catalog lock.
    SetHostRules(HostRuleTexts),
    /// CREATE SITE
    CreateSite {
        /// The site's name.
        name: String,
        /// The site's engine.
        engine: SiteEngine,
        /// The site's options.
        options: BTreeMap<String, String>,
    },
    /// ALTER SITE. The caller must have tested the resulting options.
    AlterSite {
        /// The site's name.
        name: String,
        /// The changes to its options.
        changes: Vec<OptionChange>,
    },
    /// DROP SITE. Fails if the site stores any fragments.
    DropSite {
        /// The site's name.
        name: String,
    },
    /// CREATE TABLE (with its fragments, unless they are declared later by `PARTITION OF`).
    CreateTable(Box<NewTable>),
    /// CREATE TABLE … PARTITION OF: adds a declared fragment (and the corresponding one to every table derived from
    /// it).
    CreateFragment {
        /// The partitioned table.
        table: RelationName,
        /// The new fragment.
        fragment: NewFragment,
    },
    /// DROP TABLE of a declared fragment (DETACH and drop).
    DropFragment {
        /// The fragment's name.
        name: RelationName,
    },
    /// Passes stored rows between a table and a partition.
    Transfer(Transfer),
    /// DROP TABLE
    DropTable {
        /// The table's name.
        name: RelationName,
        /// True if dependent views and foreign keys are dropped too.
        cascade: bool,
    },
    /// TRUNCATE. Empties the tables by assigning a new ID to each fragment.
    Truncate {
        /// The tables and partitions.
        tables: Vec<RelationName>,
        /// True if owned sequences are restarted, which gives them new IDs.
        restart_identity: bool,
        /// True if the statement had CASCADE, which replication slots report. `tables` is complete in any case.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cascades: bool,
    },
    /// ALTER TABLE
    AlterTable {
        /// The table's name.
        table: RelationName,
        /// The change to apply.
        change: TableChange,
    },
    /// CREATE INDEX. The caller must build the index entries before the index becomes visible.
    CreateIndex {
        /// The table.
        table: RelationName,
        /// The index.
        index: NewIndex,
    },
    /// MOVE FRAGMENT. Starts a new replica on another site, for the fragment and the corresponding fragments of
    /// co-located tables.
    BeginMove {
        /// The table.
        table: RelationName,
        /// The fragment.
        fragment: String,
        /// The source site. May be `None` if the fragment has only one replica.
        from: Option<String>,
        /// The target site.
        to: String,
    },
    /// CANCEL MOVE. Drops the replicas that the move has started.
    CancelMove {
        /// The table.
        table: RelationName,
        /// The fragment.
        fragment: String,
    },
    /// Promotes joining replicas (those being backfilled) to serving replicas. The caller must have completed their
    /// backfill.
    #[serde(rename = "PromoteCopy")]
    PromoteReplica {
        /// The table.
        table: RelationName,
        /// The fragment, together with the corresponding ones of co-located tables.
        fragment: String,
        /// The site of the replicas.
        site: String,
    },
    /// Marks replicas on an unavailable site stale. Applies to joining replicas, and to serving replicas if the table
    /// allows it and another serving replica exists.
    #[serde(rename = "SetBehind")]
    MarkSiteStale {
        /// The site.
        site: String,
        /// True if the site is permanently lost. The tables' `on_replica_down` setting is then ignored.
        lost: bool,
    },
    /// Starts catch-up for the stale replicas on a site.
    Rejoin {
        /// The site.
        site: String,
    },
    /// Records that a site has lost committed writes. Its replicas become stale. A fragment that has no other serving
    /// replica is marked lost, and cannot be read or written until the loss is accepted.
    #[serde(rename = "LoseSite")]
    MarkSiteDataLost {
        /// The site.
        site: String,
    },
    /// REBUILD FRAGMENT. Marks a serving replica stale so that it catches up from the others.
    #[serde(rename = "RebuildCopy")]
    RebuildReplica {
        /// The table.
        table: RelationName,
        /// The fragment, together with the corresponding ones of co-located tables.
        fragment: String,
        /// The site of the replica.
        site: String,
    },
    /// ACCEPT DATA LOSS. Returns a lost fragment to service with the rows of one replica.
    AcceptLoss {
        /// The table.
        table: RelationName,
        /// The fragment, together with the corresponding ones of co-located tables.
        fragment: String,
        /// The site of the replica that is kept.
        site: String,
    },
    /// A step of a repartition: a split, a merge, or salting a key (spreading its rows over several fragments).
    #[serde(rename = "Succession")]
    Repartition {
        /// The root table of the co-located group.
        table: RelationName,
        /// The step.
        step: RepartitionStep,
    },
    /// A step of a change of a table's fragmentation, allocation or replication.
    Layout {
        /// The table.
        table: RelationName,
        /// The step.
        step: LayoutStep,
    },
    /// DROP INDEX
    DropIndex {
        /// The index's name.
        name: RelationName,
    },
    /// CREATE VIEW
    CreateView {
        /// The view's name.
        name: RelationName,
        /// The explicit column names, or empty if none were specified.
        columns: Vec<String>,
        /// The defining query.
        query: String,
        /// The names of the relations that the query reads.
        depends_on: Vec<RelationName>,
        /// OR REPLACE
        replace: bool,
    },
    /// DROP VIEW
    DropView {
        /// The view's name.
        name: RelationName,
        /// True if dependent views are dropped too.
        cascade: bool,
    },
    /// Renames, moves, comments on, rebuilds or removes an object.
    Object(ObjectCommand),
    /// CREATE SEQUENCE
    CreateSequence(NewSequence),
    /// CREATE EXTENSION
    CreateExtension(RelationName),
    /// CREATE COLLATION. The ID is ignored.
    CreateCollation(Collation),
    /// DROP SEQUENCE
    DropSequence {
        /// The sequence's name.
        name: RelationName,
    },
    /// Creates the blob metadata table, unless it exists.
    CreateBlobs,
    /// Creates, changes or drops a type.
    Type(TypeCommand),
    /// Creates the table of stored responses to requests with an `Idempotency-Key`, unless it exists.
    #[serde(rename = "CreateAnswers")]
    CreateResponseTable,
    /// Sets the tables that the change stream covers. Creates the stream's table, or drops it if there are none.
    SetStreamScope(crate::StreamScope),
    /// CREATE ENDPOINT
    CreateEndpoint {
        /// The endpoint's definition.
        definition: Box<EndpointDefinition>,
        /// The names of the relations that its statements reference.
        depends_on: Vec<RelationName>,
        /// OR REPLACE
        replace: bool,
    },
    /// DROP ENDPOINT
    DropEndpoint {
        /// The endpoint's name.
        name: String,
    },
    /// CREATE TOPIC
    CreateTopic {
        /// The underlying table, including the standard topic columns.
        table: Box<NewTable>,
        /// The minimum time for which events are retained, in seconds.
        retention: Option<u64>,
        /// The broker that stores the events, or `None` if the table stores them.
        broker: Option<Box<BrokerTopic>>,
    },
    /// CREATE MATERIALIZED VIEW. If `as_of` is set, the caller must insert the rows.
    CreateMaterialized {
        /// The underlying table.
        table: Box<NewTable>,
        /// The defining query.
        query: String,
        /// Names of the relations that the query reads.
        depends_on: Vec<RelationName>,
        /// The automatic refresh interval, in seconds.
        refresh: Option<u64>,
        /// The time at which the query was run.
        as_of: Option<i64>,
        /// The settings of the creating session.
        settings: Option<RefreshSettings>,
    },
    /// REFRESH MATERIALIZED VIEW. Truncates the view. If `as_of` is set, the caller must insert the new rows.
    Refresh {
        /// The view's name.
        name: RelationName,
        /// The time at which the query was run.
        as_of: Option<i64>,
    },
    /// ALTER TOPIC … SET (unknown_fields = …)
    SetUnknownFields {
        /// The topic's name.
        topic: RelationName,
        /// True if unknown fields in broker records are ignored.
        ignored: bool,
    },
    /// ALTER MATERIALIZED VIEW … SET (refresh = …)
    SetRefresh {
        /// The view's name.
        name: RelationName,
        /// The automatic refresh interval, in seconds.
        refresh: Option<u64>,
    },
    /// ALTER TOPIC … SET (retention = …)
    SetRetention {
        /// The topic.
        topic: RelationName,
        /// The minimum time for which events are retained, in seconds.
        retention: Option<u64>,
    },
    /// CREATE CONSUMER. The caller must enqueue the topic's existing events for the consumer.
    CreateConsumer {
        /// The consumer's definition.
        definition: Box<ConsumerDefinition>,
        /// The names of the relations that its statements reference.
        depends_on: Vec<RelationName>,
        /// OR REPLACE. Pending events are preserved.
        replace: bool,
    },
    /// Creates, changes or drops the changefeed with this name.
    Changefeed(String, ChangefeedChange),
    /// DROP CONSUMER
    DropConsumer {
        /// The consumer's name.
        name: String,
    },

    /// CREATE ROLE / CREATE USER
    CreateRole {
        /// The role's name.
        name: String,
        /// The role's attributes. Unspecified ones default to off, except for INHERIT.
        attributes: RoleChange,
    },
    /// ALTER ROLE
    AlterRole {
        /// The role's name.
        name: String,
        /// The attributes to change.
        attributes: RoleChange,
    },
    /// ALTER ROLE … RENAME
    RenameRole {
        /// The role's name.
        name: String,
        /// The new name.
        to: String,
    },
    /// DROP ROLE. Fails if the role owns relations or has privileges.
    DropRole {
        /// The role's name.
        name: String,
    },
    /// GRANT role TO role
    GrantRole {
        /// The role.
        role: String,
        /// The new member.
        member: String,
        /// WITH ADMIN OPTION
        admin: bool,
        /// WITH INHERIT and WITH SET
        #[serde(default)]
        options: MembershipOptions,
        /// The role that grants the membership.
        grantor: String,
    },
    /// REVOKE role FROM role
    RevokeRole {
        /// The role.
        role: String,
        /// The member.
        member: String,
        /// ADMIN OPTION FOR. Revokes only the admin option, not the membership.
        admin_only: bool,
        /// The options that INHERIT OPTION FOR and SET OPTION FOR turn off. The membership then remains.
        #[serde(default)]
        options: MembershipOptions,
    },
    /// GRANT privileges. The caller must have checked that the grantor is authorized.
    Grant(Grant),
    /// REVOKE privileges that the grantor has granted.
    Revoke {
        /// The grant to revoke. If `grantable` is set, only the grant option is revoked (GRANT OPTION FOR).
        from: Grant,
        /// CASCADE. Also revokes the privileges that the grantees have granted to others.
        cascade: bool,
    },
    /// ALTER … OWNER TO, for any kind of relation.
    SetOwner {
        /// The relation.
        relation: RelationName,
        /// The new owner.
        owner: String,
    },

    /// A step of RESTORE.
    Restore(std::sync::Arc<RestorePlan>, RestoreStep),
    /// A change to databases or schemas.
    Namespace(NamespaceCommand),
    /// ALTER … OWNER TO, for any kind of object.
    ChangeOwner {
        /// The object.
        object: Securable,
        /// The new owner.
        owner: String,
    },
    /// Gives the objects that the previous command created their owner and default privileges.
    InitializeAccess {
        /// The first ID that the previous command may have assigned.
        first_id: u32,
        /// The role that created the objects.
        owner: String,
    },
    /// REASSIGN OWNED
    ReassignOwned {
        /// The database whose objects are affected.
        database: DatabaseId,
        /// The current owner.
        from: String,
        /// The new owner.
        to: String,
    },
    /// The last step of DROP OWNED. Revokes all privileges of a role, and those that it has granted to others.
    RevokeAll {
        /// The database whose objects are affected.
        database: DatabaseId,
        /// The role.
        role: String,
    },
    /// ALTER SEQUENCE … RESTART. Assigns the sequence a new ID and therefore a new counter. A rollback restores the old
    /// counter.
    RestartSequence {
        /// The sequence's name.
        name: RelationName,
    },
    /// Changes a publication or a replica identity.
    Publication(PublicationCommand),
    /// Replaces the auxiliary object that has this ID, or else creates one. The caller checks privileges.
    DefineAuxiliary(Box<Auxiliary>),
    /// CREATE DATABASE … TEMPLATE. Gives a new database the permanent objects of another, with their owners and
    /// privileges. None of them may depend on a temporary object. The caller must copy the rows, the positions of
    /// sequences and the large objects.
    CopyDatabase {
        /// The database to copy.
        template: DatabaseId,
        /// The database that has just been created.
        copy: DatabaseId,
    },
    /// Changes between the roles of primary and standby.
    Standby(crate::StandbyChange),
    /// Gives a standby the definitions of its primary.
    Follow(std::sync::Arc<Follow>),
}

/// Makes the fragments of one relation those of another, for ATTACH PARTITION and DETACH PARTITION. The caller must
/// have checked that the rows satisfy the bounds and the constraints of the target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Transfer {
    /// The table or partition that has the rows. It is empty afterwards.
    pub source: RelationName,
    /// An empty partition or table with the same tree of partitions.
    pub target: RelationName,
    /// The indexes of the source that come with the rows. The caller must [declare](TableChange::DeclareIndex) each.
    pub indexes: Vec<String>,
}

/// The object of a [`Grant`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GrantObject {
    /// A relation, which an earlier command of the statement may create.
    Named(RelationName),
    /// An existing object.
    Existing(Securable),
    /// The objects that the grantor will create in a database, or in one of its schemas.
    Future(DatabaseId, Option<SchemaId>, DefaultKind),
}

/// Privileges to grant or revoke on an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// The object.
    pub object: GrantObject,
    /// The privileges.
    pub privileges: Privileges,
    /// The grantees. `None` means PUBLIC.
    pub grantees: Vec<Option<String>>,
    /// The granting role.
    pub grantor: String,
    /// WITH GRANT OPTION
    pub grantable: bool,
}

/// The definitions of a primary, adapted to a standby.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Follow {
    /// The primary's catalog, without the objects that a standby does not have.
    pub(crate) source: Catalog,
    /// The sites of the primary that have a counterpart on the standby.
    pub(crate) sites: BTreeMap<crate::SiteId, crate::SiteId>,
    /// The fragments of the standby that lose rows, and therefore their storage.
    pub(crate) replaced: BTreeSet<crate::FragmentId>,
}

/// The objects that a restore brings back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RestoreScope {
    /// All objects, with their IDs. The target must be empty.
    Cluster,
    /// The table with this ID in the backup. It gets a new ID and this name.
    Table(RelationId, RelationName),
}

/// A step of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Skips the IDs that the backup uses, so that the temporary schema gets none of them.
    ReserveIds,
    /// Creates the staging tables in this schema.
    Stage(SchemaId),
    /// Replaces this schema and its staging tables with the restored objects.
    Publish(SchemaId),
    /// Drops this schema and its staging tables.
    Discard(SchemaId),
}

/// The definitions of a backup, adapted to the sites of the target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The backup's catalog. The tables in scope refer to the target's sites.
    pub(crate) source: Catalog,
    pub(crate) scope: RestoreScope,
    /// The commands that create missing replica groups. After they are committed, the plan must be made again.
    pub new_groups: Vec<CatalogCommand>,
    /// The ways in which the restored objects differ from the original ones.
    pub warnings: BTreeSet<String>,
}
