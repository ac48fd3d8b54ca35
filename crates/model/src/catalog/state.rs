//! [`Catalog`], which composes the collections of all kinds of objects, and resolves the names of relations.
//!
//! Invariant: only the modules of `catalog` can borrow a part mutably.

use super::objects::names::no_relation;
use super::objects::namespace::{are_initial_databases, are_initial_schemas, initial_databases, initial_schemas};
use crate::{
    AccessControl, Allocation, Annotations, Auxiliaries, BOOTSTRAP_ROLE, CatalogVersion, ChangeLog, Changefeeds,
    ClusterSettings, Collations, Consumers, DEFAULT_SITE, DatabaseId, Databases, Dependents, Endpoint, Endpoints,
    Error, ErrorKind, Extension, ExtensionMember, GlobalIndexState, HostRuleTexts, MaterializedView, NamedObject,
    PUBLIC_SCHEMA, PersistentMap, Policies, Publications, RelationId, RelationName, RelationNames, Repositories,
    Result, Role, Roles, Routines, Schemas, Sequence, Sequences, Services, SessionDefault, Site, SiteEngine, SiteId,
    Sites, Table, TablePublishing, Tables, Tag, Topics, Triggers, UserTypes, View, ViewOptions, Views,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

/// The latest version of the catalog's serialized format. Readers reject catalogs with a later version.
///
/// - 2 adds owners and privileges, which an older reader would silently discard.
/// - 3 adds endpoints, topics, consumers, materialized views, the result cache, blobs and services (non-relational
///   sites).
/// - 4 adds replica groups.
/// - 5 adds leaderless tables, repartitioning, salted keys and `auto_split`.
/// - 6 adds lost fragments, which have no up-to-date replica left.
/// - 7 adds columns of [exact types](crate::ExactType).
/// - 8 adds databases, schemas, user-defined types, routines, triggers, policies and special indexes.
/// - 9 adds repositories, the change log, changefeeds, and online changes of layouts and indexes.
/// - 10 adds cluster settings and default groups.
/// - 11 adds unspread tables and their settings, predefined roles, locales of databases, `vector`, columns of object
///   IDs, and more role attributes, membership options and privileges.
/// - 12 adds passwords that are stored as MD5 hashes, the collated orders of indexes, global indexes,
///   `spread_threshold = auto`, publications, replica identities, auxiliary objects, template databases, and stored
///   values of more settings.
/// - 13 adds the column orders of partitions, the limits of roles, `split_threshold` and `copy_rate_limit`, widened
///   columns, the hidden parts of online schema changes, skipped numbers, the shards of partitions, host rules,
///   standbys, regional tables, `cube`, and the versions, members and dependents of extensions.
///
/// A catalog is written in the oldest format that can represent it. See [`Catalog::written_format`].
pub const CATALOG_FORMAT: u32 = 13;

/// The oldest [format](CATALOG_FORMAT) that has cluster settings.
pub const CLUSTER_SETTINGS_FORMAT: u32 = 10;

/// The oldest [format](CATALOG_FORMAT) that has columns of exact types.
pub const EXACT_TYPES_FORMAT: u32 = 7;

/// Declares [`Catalog`] with a read-only accessor for each part. The names and the order of the parts are stored.
macro_rules! catalog {
    ($(#[doc = $doc:literal] $(#[serde $options:tt])? $part:ident: $ty:ty,)*) => {
        /// An immutable snapshot of the catalog.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        // `json.rs` implements the two traits with the derived code.
        #[serde(remote = "Self")]
        pub struct Catalog {
            pub(super) format: u32,
            pub(super) version: CatalogVersion,
            pub(super) next_id: u32,
            $($(#[serde $options])? pub(super) $part: $ty,)*
            /// The cached index of the objects by their [tags](Tag).
            #[serde(skip)]
            pub(super) lookups: LookupCache,
        }

        impl Catalog {
            fn empty() -> Self {
                let version = CatalogVersion(0);
                let lookups = LookupCache::default();
                Catalog { format: 2, version, next_id: 16384, $($part: Default::default(),)* lookups }
            }

            $(#[doc = $doc]
            pub fn $part(&self) -> &$ty {
                &self.$part
            })*
        }
    };
}

catalog! {
    /// The functions, procedures and aggregates.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    routines: Routines,
    /// The settings of the cluster.
    #[serde(default, skip_serializing_if = "ClusterSettings::are_unset")]
    cluster_settings: ClusterSettings,
    /// Sites by id.
    sites: Sites,
    /// Non-relational sites (object stores, message brokers and cache servers), by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    services: Services,
    /// The locations of backups, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    repositories: Repositories,
    /// Databases by id.
    #[serde(default = "initial_databases", skip_serializing_if = "are_initial_databases")]
    databases: Databases,
    /// The schemas of all databases, by id.
    #[serde(default = "initial_schemas", skip_serializing_if = "are_initial_schemas")]
    schemas: Schemas,
    /// The initial settings of the sessions of roles and databases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    session_defaults: Vec<SessionDefault>,
    /// The tables and sequences that were declared UNLOGGED. They are as durable as all others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unlogged: BTreeSet<RelationId>,
    /// Tables by id.
    tables: Tables,
    /// The states of the global indexes, by the IDs of their entry tables.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    global_index_states: PersistentMap<RelationId, GlobalIndexState>,
    /// Views by id.
    views: Views,
    /// Sequences by id.
    sequences: Sequences,
    /// User-defined types by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    types: UserTypes,
    /// Installed extensions by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    extensions: PersistentMap<RelationId, Arc<Extension>>,
    /// The objects that belong to extensions, by their [member IDs](crate::Objects::member_id).
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    extension_members: PersistentMap<RelationId, Arc<ExtensionMember>>,
    /// User-defined collations by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    collations: Collations,
    /// Endpoints by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    endpoints: Endpoints,
    /// Topics, by the ID of the underlying table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    topics: Topics,
    /// Changefeeds, by the ID of their progress table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    changefeeds: Changefeeds,
    /// Consumers by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    consumers: Consumers,
    /// Materialized views, by the ID of the underlying table.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    materialized: PersistentMap<RelationId, Arc<MaterializedView>>,
    /// The result cache TTL of each table, in seconds. Results that read a table without an entry are not cached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    cache_ttls: BTreeMap<RelationId, u64>,
    /// The triggers of each table and view.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    triggers: Triggers,
    /// The tables whose foreign key checks and actions DISABLE TRIGGER ALL has turned off.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unchecked_tables: BTreeSet<RelationId>,
    /// The row-level security of each table.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    row_security: Policies,
    /// The options of each view.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    view_options: PersistentMap<RelationId, ViewOptions>,
    /// Publications by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    publications: Publications,
    /// The memberships in publications and the replica identities of each table.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    table_publishing: PersistentMap<RelationId, TablePublishing>,
    /// False if a table may have been given a replica identity by a release that did not record it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    records_identities: bool,
    /// Statistics objects, event triggers and text search objects by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    auxiliaries: Auxiliaries,
    /// The change log, if it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    change_log: Option<Arc<ChangeLog>>,
    /// The cluster's state as a standby, or `None` if it is a primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    standby: Option<Arc<crate::Standby>>,
    /// Roles by name.
    roles: Roles,
    /// The host rules and the user name maps, if either is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host_rules: Option<Arc<HostRuleTexts>>,
    /// The default placement of each table's new fragments.
    allocations: PersistentMap<RelationId, Allocation>,
    /// `COMMENT ON` texts, by relation and column ID. Column 0 stands for the relation itself.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    comments: PersistentMap<RelationId, BTreeMap<u32, String>>,
    /// Other comments, and storage parameters.
    #[serde(default, skip_serializing_if = "Annotations::is_empty")]
    annotations: Annotations,
    /// Owners, privileges and role memberships.
    #[serde(default, skip_serializing_if = "AccessControl::is_empty")]
    access: AccessControl,
    /// An index of objects by name, derived from the other fields and maintained by `apply`.
    names: RelationNames,
}

impl Catalog {
    /// Returns the catalog of a new data directory, which contains the embedded site `main` and the superuser `atoll`.
    pub fn initial() -> Self {
        let main =
            Site { id: SiteId(1), name: DEFAULT_SITE.into(), engine: SiteEngine::Embedded, options: BTreeMap::new() };
        let atoll =
            Role { login: true, superuser: true, create_role: true, create_db: true, ..Role::new(BOOTSTRAP_ROLE) };
        Catalog {
            sites: BTreeMap::from([(main.id, Arc::new(main))]).into(),
            databases: initial_databases(),
            schemas: initial_schemas(),
            records_identities: true,
            roles: BTreeMap::from([(atoll.name.clone(), Arc::new(atoll))]).into(),
            ..Catalog::empty()
        }
    }

    /// Returns the name of the database that a client reaches by asking for `name`. It need not exist.
    pub fn requested_database<'a>(&'a self, name: &'a str) -> &'a str {
        // Tools connect to `postgres` to create and drop other databases.
        let is_alias = matches!(name, "" | "postgres") && self.databases.named(name).is_none();
        match self.databases.get(&DatabaseId::DEFAULT) {
            Some(default) if is_alias => &default.name,
            _ => name,
        }
    }

    /// Returns true if host rules decide who may log in.
    pub fn has_host_rules(&self) -> bool {
        self.host_rules.as_ref().is_some_and(|texts| texts.rules.is_some())
    }

    /// Returns true if the cluster is not a primary. It then rejects writes, and runs no jobs that write.
    pub fn is_standby(&self) -> bool {
        self.standby.is_some()
    }

    /// Checks that the cluster is a primary, and may therefore do `action`.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`.
    pub fn check_primary(&self, action: impl fmt::Display) -> Result<()> {
        self.standby.as_ref().map_or(Ok(()), |standby| Err(standby.phase.rejection(action)))
    }

    /// Returns true if the cluster applies the log of another one.
    pub fn is_following(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.phase.follows())
    }

    /// Returns the repository that a standby shares with its primary.
    pub fn standby_repository(&self) -> Option<&Arc<crate::Repository>> {
        let standby = self.standby.as_ref()?;
        self.repositories.values().find(|repository| repository.id == standby.repository)
    }

    /// Looks up a table by name.
    pub fn table(&self, name: impl Into<RelationName>) -> Option<&Arc<Table>> {
        match self.names.get(&name.into())? {
            NamedObject::Table(id) => self.tables.get(id),
            _ => None,
        }
    }

    /// Looks up a view by name.
    pub fn view(&self, name: impl Into<RelationName>) -> Option<&Arc<View>> {
        match self.names.get(&name.into())? {
            NamedObject::View(id) => self.views.get(id),
            _ => None,
        }
    }

    /// Looks up a sequence by name.
    pub fn sequence(&self, name: impl Into<RelationName>) -> Option<&Arc<Sequence>> {
        match self.names.get(&name.into())? {
            NamedObject::Sequence(id) => self.sequences.get(id),
            _ => None,
        }
    }

    /// Looks up a table, or a declared fragment with its position in its table.
    pub fn relation(&self, name: &RelationName) -> Option<(&Arc<Table>, Option<usize>)> {
        match self.fragment(name) {
            Some((table, position)) => Some((table, Some(position))),
            None => Some((self.table(name)?, None)),
        }
    }

    /// Looks up a declared fragment by name and returns its table and its position in that table.
    pub fn fragment(&self, name: impl Into<RelationName>) -> Option<(&Arc<Table>, usize)> {
        let name = name.into();
        match self.names.get(&name)? {
            NamedObject::Fragment(id) => {
                let table = self.tables.get(id)?;
                let position = table.fragments.iter().position(|f| f.name == *name)?;
                Some((table, position))
            }
            _ => None,
        }
    }

    /// Looks up an endpoint by name.
    pub fn endpoint(&self, name: &str) -> Option<&Arc<Endpoint>> {
        match self.names.get(&RelationName::public(name))? {
            NamedObject::Endpoint(id) => self.endpoints.get(id),
            _ => None,
        }
    }

    /// Looks up an installed extension by name.
    pub fn extension(&self, database: DatabaseId, name: &str) -> Option<&Arc<Extension>> {
        self.extensions
            .values()
            .find(|it| it.name.as_str() == name && self.schemas.database_of(it.name.schema()) == database)
    }

    /// Looks up a materialized view by name.
    pub fn materialized_view(&self, name: impl Into<RelationName>) -> Option<&MaterializedView> {
        self.materialized.get(&self.table(name)?.id).map(|view| &**view)
    }

    /// Returns true if a topic with this name exists.
    pub fn is_topic(&self, name: impl Into<RelationName>) -> bool {
        self.table(name).is_some_and(|table| self.topics.contains_key(&table.id))
    }

    /// Returns the name of a table, view or sequence.
    pub fn relation_name(&self, id: RelationId) -> Option<&RelationName> {
        let table = self.tables.get(&id).map(|table| &table.name);
        table.or_else(|| Some(&self.views.get(&id)?.name)).or_else(|| Some(&self.sequences.get(&id)?.name))
    }

    /// Returns true for a part of a user's table whose name has the [prefix of system tables](crate::SYSTEM_SCHEMA).
    /// Release 0.5.0 allowed such names for indexes and partitions.
    pub fn is_misnamed_part(&self, name: &RelationName) -> bool {
        let has_prefix = |name: &RelationName| name.starts_with(crate::SYSTEM_SCHEMA);
        let table = || self.relation_name(self.names.secured_relation(name)?);
        has_prefix(name) && table().is_some_and(|table| !has_prefix(table))
    }

    /// Returns a name with the qualifiers that distinguish it within the cluster: `t`, `schema.t` or
    /// `database.schema.t`.
    pub fn display_name(&self, name: &RelationName) -> String {
        match (self.schemas.database_of(name.schema()), self.schemas.name_of(name.schema())) {
            _ if name.system_name().is_some() => name.to_string(),
            (DatabaseId::DEFAULT, PUBLIC_SCHEMA) => name.to_string(),
            (DatabaseId::DEFAULT, schema) => format!("{schema}.{name}"),
            (database, schema) => format!("{}.{schema}.{name}", self.databases.name_of(database)),
        }
    }

    pub(crate) fn table_named(&self, name: &RelationName) -> Result<Arc<Table>> {
        match self.names.get(name) {
            Some(NamedObject::Table(id)) => self.tables.get(id).cloned().ok_or_else(|| no_relation(name)),
            Some(NamedObject::Fragment(_)) => {
                Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is a fragment, not a table"))
                    .hint("Specify the table that the fragment belongs to."))
            }
            Some(_) => Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a table"))),
            None => Err(no_relation(name)),
        }
    }

    /// Allocates a new object ID.
    pub(crate) fn fresh_id(&mut self) -> Result<u32> {
        let id = self.next_id;
        self.next_id =
            id.checked_add(1).ok_or_else(|| Error::new(ErrorKind::ProgramLimit, "all object IDs have been used"))?;
        Ok(id)
    }

    /// Returns the relations for which [`Catalog::has_same_rules`] is false, possibly with duplicates.
    pub fn relations_with_changed_rules(&self, other: &Catalog) -> std::vec::IntoIter<RelationId> {
        let changed = self
            .triggers
            .keys_changed_since(&other.triggers)
            .chain(self.row_security.keys_changed_since(&other.row_security))
            .chain(self.table_publishing.keys_changed_since(&other.table_publishing))
            .chain(self.unchecked_tables.symmetric_difference(&other.unchecked_tables));
        let mut changed = Vec::from_iter(changed.copied());
        if self.publications != other.publications {
            changed.extend(self.tables.keys().filter(|id| !self.has_same_schema_publications(other, **id)));
        }
        changed.into_iter()
    }

    /// Returns true if a table has the same rules in both catalogs.
    pub fn has_same_rules(&self, other: &Catalog, table: RelationId) -> bool {
        std::ptr::eq(self, other)
            || (self.has_same_write_rules(other, table)
                && self.table_publishing.get(&table) == other.table_publishing.get(&table)
                && self.has_same_schema_publications(other, table))
    }

    /// Like [`Catalog::has_same_rules`], but ignores publications, which each write looks up in the latest catalog.
    pub fn has_same_write_rules(&self, other: &Catalog, table: RelationId) -> bool {
        std::ptr::eq(self, other)
            || (self.triggers.of(table) == other.triggers.of(table)
                && self.row_security.get(&table) == other.row_security.get(&table)
                && self.unchecked_tables.contains(&table) == other.unchecked_tables.contains(&table))
    }

    /// Returns false if only one of the catalogs publishes all tables of a table's schema.
    fn has_same_schema_publications(&self, other: &Catalog, table: RelationId) -> bool {
        if self.publications.is_empty() && other.publications.is_empty() {
            return true;
        }
        let Some(schema) = self.tables.get(&table).map(|table| table.name.schema()) else { return true };
        let database = self.schemas.database_of(schema);
        self.publications.cover(database, schema) == other.publications.cover(database, schema)
    }

    /// Returns the format, as computed by [`Catalog::written_format`] when the catalog was written.
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Returns the number of commands applied.
    pub fn version(&self) -> CatalogVersion {
        self.version
    }

    /// Returns the next relation, site or fragment ID. All three share one ID space, and IDs are never reused. They
    /// start at 16384, like the OIDs of user objects in PostgreSQL.
    pub fn next_id(&self) -> u32 {
        self.next_id
    }
}

/// The latest index of a catalog, or of the catalog from which it was cloned. It is not part of the catalog's value.
#[derive(Default)]
pub struct LookupCache(pub(super) RwLock<Option<Arc<Lookups>>>);

impl LookupCache {
    pub(super) fn get(&self) -> Option<Arc<Lookups>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Clone for LookupCache {
    fn clone(&self) -> Self {
        LookupCache(RwLock::new(self.get()))
    }
}

impl PartialEq for LookupCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for LookupCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LookupCache").finish_non_exhaustive()
    }
}

/// The index of one catalog.
pub struct Lookups {
    pub(super) source: Catalog,
    pub(super) tagged: PersistentMap<Tag, PersistentMap<RelationId, ()>>,
    /// A cell for each parent table. It is replaced when a child changes, and filled when it is first needed.
    pub(super) dependents: PersistentMap<RelationId, Arc<OnceLock<Dependents>>>,
}
