//! The catalog's data structures: sites, tables, fragments, allocation, indexes, views, sequences, endpoints, topics,
//! consumers and roles.
//!
//! Invariants:
//! - A catalog is immutable. [`Catalog::apply`] takes a [`CatalogCommand`] and returns either a new catalog with the
//!   next version number or an error.
//! - Applying a command is deterministic, so the same commands produce the same catalog on every node.
//! - Tables, fragments, views, sequences, indexes and endpoints share one namespace in each schema.

mod access;
mod apply;
mod blob;
mod change_log;
mod changefeed;
mod clauses;
mod cluster_settings;
mod command;
mod default_groups;
mod delta;
mod endpoint;
mod exclusion;
mod extension;
mod footprint;
mod format;
mod group;
mod index;
mod layout;
mod leaderless;
mod lookups;
mod materialized;
mod merge;
mod namespace;
mod object;
mod policy;
mod predefined_roles;
mod privileges;
mod relation_name;
mod repartition;
mod repository;
mod routine;
mod rules;
mod securable;
mod site;
mod spreading;
mod table;
mod tags;
mod texts;
mod topic;
mod trigger;
mod user_type;

pub use access::*;
pub use apply::choose_name;
pub use apply::large_objects::{LargeObjectAccess, large_object_table, large_object_tables};
pub use apply::{RestorePlan, RestoreScope, RestoreStep, SiteMapping};
pub use blob::*;
pub use change_log::ChangeLog;
pub use changefeed::*;
pub use clauses::*;
pub use cluster_settings::{ClusterSetting, ClusterSettings, DefaultLayout, DefaultReplication, SnapshotSettings};
pub use command::*;
pub use delta::CatalogDelta;
pub use endpoint::*;
pub use exclusion::*;
pub use extension::*;
pub use footprint::{DdlLock, DdlScope, Footprint};
pub use group::*;
pub use index::*;
pub use layout::*;
pub use leaderless::*;
pub use lookups::{Dependents, LookupCache, Lookups};
pub use materialized::*;
pub use namespace::*;
pub use object::*;
pub use policy::*;
pub use predefined_roles::{
    PREDEFINED_MEMBERSHIPS, READ_ALL_STATS_ROLE, SIGNAL_BACKEND_ROLE, check_role_is_alterable, predefined_role_oid,
};
pub use privileges::Privileges;
pub use relation_name::RelationName;
pub use repartition::*;
pub use repository::{Repository, RepositoryChange, normalize_prefix};
pub use routine::*;
pub use rules::*;
pub use securable::{DefaultKind, DefaultPrivileges};
pub use site::{Site, SiteEngine};
pub use spreading::SpreadCause;
pub use table::*;
pub use tags::Tag;
pub use texts::*;
pub use topic::*;
pub use trigger::*;
pub use user_type::*;

use crate::{CatalogVersion, DatabaseId, FragmentId, PersistentMap, RelationId, Revision, SchemaId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
///
/// A catalog is written in the oldest format that can represent it. See [`Catalog::written_format`].
pub const CATALOG_FORMAT: u32 = 11;

/// The oldest [format](CATALOG_FORMAT) that has cluster settings.
pub const CLUSTER_SETTINGS_FORMAT: u32 = 10;

/// The oldest [format](CATALOG_FORMAT) that has columns of exact types.
pub const EXACT_TYPES_FORMAT: u32 = 7;

/// The name of the site that is created in a new data directory.
pub const DEFAULT_SITE: &str = "main";

/// An immutable snapshot of the catalog.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    /// The format version, as computed by [`Catalog::written_format`] when the catalog was written.
    pub format: u32,
    /// Number of commands applied.
    pub version: CatalogVersion,
    /// The next relation, site or fragment ID. All three share one ID space, and IDs are never reused. Starts at 16384,
    /// like the OIDs of user objects in PostgreSQL.
    pub next_id: u32,
    /// The functions, procedures and aggregates.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub routines: PersistentMap<RelationId, Arc<Routine>>,
    /// The settings of the cluster.
    #[serde(default, skip_serializing_if = "ClusterSettings::are_unset")]
    pub cluster_settings: ClusterSettings,
    /// Sites by id.
    pub sites: BTreeMap<SiteId, Arc<Site>>,
    /// Non-relational sites (object stores, message brokers and cache servers), by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, Arc<Site>>,
    /// The locations of backups, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub repositories: BTreeMap<String, Arc<Repository>>,
    /// Databases by id.
    #[serde(default = "initial_databases", skip_serializing_if = "are_initial_databases")]
    pub databases: BTreeMap<DatabaseId, Arc<Database>>,
    /// The schemas of all databases, by id.
    #[serde(default = "initial_schemas", skip_serializing_if = "are_initial_schemas")]
    pub schemas: PersistentMap<SchemaId, Arc<Schema>>,
    /// The initial settings of the sessions of roles and databases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub session_defaults: Vec<SessionDefault>,
    /// The tables and sequences that were declared UNLOGGED. They are as durable as all others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unlogged: BTreeSet<RelationId>,
    /// Tables by id.
    pub tables: PersistentMap<RelationId, Arc<Table>>,
    /// Views by id.
    pub views: PersistentMap<RelationId, Arc<View>>,
    /// Sequences by id.
    pub sequences: PersistentMap<RelationId, Arc<Sequence>>,
    /// User-defined types by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub types: PersistentMap<RelationId, Arc<UserType>>,
    /// Installed extensions by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub extensions: PersistentMap<RelationId, Arc<Extension>>,
    /// User-defined collations by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub collations: PersistentMap<RelationId, Arc<Collation>>,
    /// Endpoints by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub endpoints: PersistentMap<RelationId, Arc<Endpoint>>,
    /// Topics, by the ID of the underlying table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub topics: BTreeMap<RelationId, Topic>,
    /// Changefeeds, by the ID of their progress table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub changefeeds: BTreeMap<RelationId, Arc<Changefeed>>,
    /// Consumers by id.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub consumers: PersistentMap<RelationId, Arc<Consumer>>,
    /// Materialized views, by the ID of the underlying table.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub materialized: PersistentMap<RelationId, Arc<MaterializedView>>,
    /// The result cache TTL of each table, in seconds. Results that read a table without an entry are not cached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cache_ttls: BTreeMap<RelationId, u64>,
    /// The triggers of each table and view.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub triggers: PersistentMap<RelationId, Vec<Arc<Trigger>>>,
    /// The tables whose foreign key checks and actions DISABLE TRIGGER ALL has turned off.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked_tables: BTreeSet<RelationId>,
    /// The row-level security of each table.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub row_security: PersistentMap<RelationId, RowSecurity>,
    /// The options of each view.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub view_options: PersistentMap<RelationId, ViewOptions>,
    /// The change log, if it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change_log: Option<Arc<ChangeLog>>,
    /// Roles by name.
    pub roles: BTreeMap<String, Arc<Role>>,
    /// The default placement of each table's new fragments.
    pub allocations: PersistentMap<RelationId, Allocation>,
    /// `COMMENT ON` texts, by relation and column ID. Column 0 stands for the relation itself.
    #[serde(default, skip_serializing_if = "PersistentMap::is_empty")]
    pub comments: PersistentMap<RelationId, BTreeMap<u32, String>>,
    /// Other comments, and storage parameters.
    #[serde(default, skip_serializing_if = "Annotations::is_empty")]
    pub annotations: Annotations,
    /// Owners, privileges and role memberships.
    #[serde(default, skip_serializing_if = "AccessControl::is_empty")]
    pub access: AccessControl,
    /// An index of objects by name, derived from the other fields and maintained by `apply`.
    pub names: PersistentMap<RelationName, NamedObject>,
    /// The cached index of the objects by their [tags](Tag).
    #[serde(skip)]
    pub lookups: LookupCache,
}

impl Revision for Allocation {}
impl Revision for NamedObject {}
impl Revision for RowSecurity {}
impl Revision for ViewOptions {}

/// The object that a name in a schema refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedObject {
    /// A table.
    Table(RelationId),
    /// A declared fragment (`PARTITION OF`). The ID is the table's; look the fragment up by name in
    /// [`Table::fragments`].
    Fragment(RelationId),
    /// An index. The ID is the table's.
    Index(RelationId),
    /// A view.
    View(RelationId),
    /// A sequence.
    Sequence(RelationId),
    /// An endpoint.
    Endpoint(RelationId),
}

/// The default placement for fragments that do not specify their own sites.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Allocation {
    /// The sites, assigned round-robin. Empty means all embedded sites, or the default groups.
    pub sites: Vec<SiteId>,
    /// The number of replicas of each fragment.
    pub replicas: u32,
    /// True for a default table, whose fragments go to the default groups that exist at the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_default_groups: bool,
    /// True if the table started as one fragment, and its layout has not changed since. See [`Catalog::is_unspread`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_spread: bool,
}

impl Allocation {
    /// The allocation of a default table.
    pub const DEFAULT_GROUPS: Allocation =
        Allocation { sites: Vec::new(), replicas: 1, on_default_groups: true, may_spread: false };

    /// Creates an allocation to the given sites, or to all embedded sites if there are none.
    pub fn new(sites: Vec<SiteId>, replicas: u32) -> Self {
        Allocation { sites, replicas, on_default_groups: false, may_spread: false }
    }
}

/// A view.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// The view's ID.
    pub id: RelationId,
    /// The view's name.
    pub name: RelationName,
    /// The explicit column names, or empty if none were specified.
    pub columns: Vec<String>,
    /// The defining query, as SQL text.
    pub query: String,
    /// The relations that the query reads. They cannot be dropped while the view exists.
    pub depends_on: Vec<RelationId>,
}

/// A sequence definition. The current value changes too often for the catalog and is stored separately.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sequence {
    /// The sequence's ID.
    pub id: RelationId,
    /// The sequence's name.
    pub name: RelationName,
    /// First value.
    pub start: i64,
    /// The step between consecutive values.
    pub increment: i64,
    /// Minimum value.
    pub min: i64,
    /// Maximum value.
    pub max: i64,
    /// True if the sequence wraps around when it reaches its limit.
    pub cycle: bool,
    /// Further declared properties.
    #[serde(default, skip_serializing_if = "SequenceTraits::is_default")]
    pub traits: SequenceTraits,
    /// The `serial` or identity column that owns the sequence. Dropping the column or its table drops the sequence.
    pub owned_by: Option<(RelationId, crate::ColumnId)>,
}

impl Catalog {
    /// Returns the catalog of a new data directory, which contains the embedded site `main` and the superuser `atoll`.
    pub fn initial() -> Self {
        let main =
            Site { id: SiteId(1), name: DEFAULT_SITE.into(), engine: SiteEngine::Embedded, options: BTreeMap::new() };
        let atoll =
            Role { login: true, superuser: true, create_role: true, create_db: true, ..Role::new(BOOTSTRAP_ROLE) };
        Catalog {
            format: 2,
            version: CatalogVersion(0),
            next_id: 16384,
            routines: PersistentMap::new(),
            cluster_settings: ClusterSettings::default(),
            sites: [(main.id, Arc::new(main))].into(),
            services: BTreeMap::new(),
            repositories: BTreeMap::new(),
            databases: initial_databases(),
            schemas: initial_schemas(),
            session_defaults: vec![],
            unlogged: BTreeSet::new(),
            tables: PersistentMap::new(),
            views: PersistentMap::new(),
            sequences: PersistentMap::new(),
            types: PersistentMap::new(),
            extensions: PersistentMap::new(),
            collations: PersistentMap::new(),
            endpoints: PersistentMap::new(),
            topics: BTreeMap::new(),
            changefeeds: BTreeMap::new(),
            consumers: PersistentMap::new(),
            materialized: PersistentMap::new(),
            cache_ttls: BTreeMap::new(),
            triggers: PersistentMap::new(),
            unchecked_tables: BTreeSet::new(),
            row_security: PersistentMap::new(),
            view_options: PersistentMap::new(),
            change_log: None,
            roles: [(atoll.name.clone(), Arc::new(atoll))].into(),
            allocations: PersistentMap::new(),
            comments: PersistentMap::new(),
            annotations: Annotations::default(),
            access: AccessControl::default(),
            names: PersistentMap::new(),
            lookups: LookupCache::default(),
        }
    }

    /// Looks up a service by name.
    pub fn service(&self, name: &str) -> Option<&Site> {
        self.services.get(name).map(|site| &**site)
    }

    /// Returns the site that stores [blobs](BLOBS_TABLE), if any.
    pub fn object_store(&self) -> Option<&Site> {
        self.service_of(SiteEngine::S3)
    }

    /// Returns the first service with the given engine. A catalog can have several Kafka services, but at most one of
    /// each other engine.
    pub fn service_of(&self, engine: SiteEngine) -> Option<&Site> {
        self.services.values().map(|site| &**site).find(|site| site.engine == engine)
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

    /// Like [`Catalog::fragment_by_id`], for its OID in `pg_class`.
    pub fn fragment_by_oid(&self, oid: u32) -> Option<(&Arc<Table>, usize)> {
        let mut tables = self.tables_tagged(Tag::Fragment(FragmentId(oid)));
        tables.find_map(|table| Some((table, table.fragments.iter().position(|own| own.oid() == oid)?)))
    }

    /// Looks up a fragment by ID and returns its table and its position in that table.
    pub fn fragment_by_id(&self, fragment: FragmentId) -> Option<(&Arc<Table>, usize)> {
        self.tables_tagged(Tag::Fragment(fragment)).find_map(|table| Some((table, table.fragment_position(fragment)?)))
    }

    /// Returns the name of a site, or its ID if the site does not exist.
    pub fn site_name(&self, site: SiteId) -> String {
        self.sites.get(&site).map_or_else(|| site.to_string(), |s| s.name.clone())
    }

    /// Looks up a site by name.
    pub fn site(&self, name: &str) -> Option<&Arc<Site>> {
        self.sites.values().find(|s| s.name == name)
    }
}
