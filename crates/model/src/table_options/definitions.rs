//! The list of table options, and their conversions to catalog commands and from the catalog.
//!
//! Invariant: a relation that is created with the options which [`TableOptions::of`] returns has the same options.

use super::formats::{
    BOOLEAN, COLUMNS, Count, Format, LIFETIME, NAME, NAME_OR_NONE, QuoteName, REGION, SECONDS, SITES, SiteGraph, TEXT,
    unrecognized,
};
use super::option::{Alteration, Scope, TableOption};
use crate::ReadBalance::{LeastLoaded, Nearest, RoundRobin};
use crate::{
    Catalog, CatalogCommand, Conflict, DEFAULT_REGION_SETTING, Fragmentation, LayoutRequest, LeaderlessChange,
    LeaderlessOptions, MAX_FRAGMENTS, NewTable, OnReplicaDown, ReadBalance, RegionOptions, RegionSource, RelationName,
    Replication, Result, SiteId, Survival, Table, TableChange, Topology,
};
use std::collections::BTreeMap;

/// Declares each option as `name: type = format, [scopes], alteration, example`. After `with` come the other options
/// that the example needs.
macro_rules! table_options {
    ($(
        $(#[$doc:meta])*
        $name:ident: $type:ty = $format:expr, [$($scope:ident),+], $alteration:expr,
            $example:literal $(with $needs:expr)?;
    )*) => {
        /// The values of table options. An option that is not given is `None`.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct TableOptions {
            $($(#[$doc])* pub $name: Option<$type>,)*
        }

        /// All options, in the order in which SHOW CREATE prints them.
        pub const TABLE_OPTIONS: &[TableOption] = &[$(TableOption {
            name: stringify!($name),
            scopes: &[$(Scope::$scope),+],
            alteration: $alteration,
            example: $example,
            example_needs: &[$($needs)?],
        }),*];

        impl TableOptions {
            /// Parses the value of one option.
            ///
            /// # Errors
            /// `InvalidParameterValue`, and the errors of an invalid interval or an unknown site.
            pub fn set(&mut self, name: &str, text: &str, catalog: &Catalog) -> Result<()> {
                match name {
                    $(stringify!($name) => self.$name = Some($format.parse(name, text, catalog)?),)*
                    _ => return Err(unrecognized(name)),
                }
                Ok(())
            }

            /// Returns the options that have a value.
            pub fn given(&self) -> impl Iterator<Item = &'static TableOption> {
                let is_given = [$(self.$name.is_some()),*];
                TABLE_OPTIONS.iter().zip(is_given).filter_map(|(option, is_given)| is_given.then_some(option))
            }

            /// Returns `name = value` for each option that has a value.
            pub fn print(&self, catalog: &Catalog, quote_name: QuoteName) -> Vec<String> {
                let values = [$(self.$name.as_ref().map(|value| $format.print(value, catalog, quote_name))),*];
                let options = TABLE_OPTIONS.iter().zip(values);
                options.filter_map(|(option, value)| Some(format!("{} = {}", option.name, value?))).collect()
            }
        }
    };
}

const REPLICA_COUNT: Count = Count(64);
const LAYOUT: Alteration = Alteration::Layout;
const IN_PLACE_OR_LAYOUT: Alteration = Alteration::InPlace { reset: None, with_layout: true };
const QUORUM: &str = "replication = 'quorum', replicas = 5";
const LEADERLESS: &str = "replication = 'leaderless', replicas = 3";

const fn in_place(reset: &'static str) -> Alteration {
    Alteration::InPlace { reset: Some(reset), with_layout: false }
}

table_options! {
    /// The minimum time for which events are retained. `Some(None)` means unlimited.
    retention: Option<u64> = SECONDS, [Topic, KafkaTopic], Alteration::Topic, "'7 d'";
    /// The interval of automatic refreshes. `Some(None)` turns them off.
    refresh: Option<u64> = SECONDS, [MaterializedView], in_place("none"), "'1 h'";
    /// The topic's name on the broker.
    topic: String = TEXT, [KafkaTopic], Alteration::Never, "'events'";
    /// The parent of a co-located table.
    colocate_with: String = NAME, [Table], LAYOUT, "'users'" with "colocate_on = 'uid'";
    /// The column that holds the parent's key.
    colocate_on: String = NAME, [Table], LAYOUT, "'uid'" with "colocate_with = 'users'";
    /// The region of all rows. `Some(None)` means that they belong to none.
    region: Option<String> = REGION, [Table, Partition], LAYOUT, "'europe'";
    /// The column that names the region of each row. `Some(None)` means that there is none.
    region_column: Option<String> = NAME_OR_NONE, [Table], LAYOUT, "'home'";
    /// The failure that the rows of a region survive.
    survive: Survival = [Survival::Zone, Survival::Region].map(|own| (own.name(), own)),
        [Table, Partition], LAYOUT, "'region'" with "region = 'europe'";
    /// The sites of the replicas. TABLESPACE also sets this.
    sites: Vec<String> = SITES, [Table, Partition, KafkaTopic], LAYOUT, "'a'";
    /// The number of hash fragments, or of a Kafka topic's partitions.
    fragments: u32 = Count(MAX_FRAGMENTS as u32), [Table, KafkaTopic], LAYOUT, "7";
    /// The number of replicas of each fragment. For a quorum table, the size of its replica groups.
    replicas: u32 = REPLICA_COUNT, [Table], LAYOUT, "2";
    /// The replication protocol. The options of a leaderless table are in the fields below, and not in this value.
    replication: Replication =
        [Replication::All, Replication::Quorum, Replication::Leaderless(Box::default()), Replication::Global]
            .map(|own| (own.name(), own)),
        [Table, Partition], LAYOUT, "'quorum'";
    /// The commit quorum of the replica groups that are created for the table.
    quorum: String = TEXT, [Table], LAYOUT, "'cabinet'" with QUORUM;
    /// The number of failures that those groups tolerate.
    failures: String = TEXT, [Table], LAYOUT, "'2'" with QUORUM;
    /// The election policy of those groups.
    election: String = TEXT, [Table], LAYOUT, "'raft'" with QUORUM;
    /// See [`LeaderlessOptions::write_quorum`].
    write_quorum: u32 = REPLICA_COUNT, [LeaderlessTable], IN_PLACE_OR_LAYOUT, "2" with LEADERLESS;
    /// See [`LeaderlessOptions::read_quorum`].
    read_quorum: u32 = REPLICA_COUNT, [LeaderlessTable], IN_PLACE_OR_LAYOUT, "2" with LEADERLESS;
    /// See [`LeaderlessOptions::sloppy_quorum`].
    sloppy_quorum: bool = BOOLEAN, [LeaderlessTable], IN_PLACE_OR_LAYOUT, "true" with LEADERLESS;
    /// See [`LeaderlessOptions::conflict`].
    conflict: Conflict = [Conflict::Lww, Conflict::Vector, Conflict::Crdt].map(|own| (own.name(), own)),
        [LeaderlessTable], LAYOUT, "'crdt'" with LEADERLESS;
    /// See [`LeaderlessOptions::topology`].
    topology: Topology = SiteGraph, [LeaderlessTable], IN_PLACE_OR_LAYOUT, "'ring'" with LEADERLESS;
    /// The behavior of writes while a replica's site is down.
    on_replica_down: OnReplicaDown = [OnReplicaDown::Refuse, OnReplicaDown::CatchUp].map(|own| (own.name(), own)),
        [Table], Alteration::InPlace { reset: Some("refuse"), with_layout: true }, "'catch_up'" with "replicas = 2";
    /// The policy that selects a replica for reads.
    read_balance: ReadBalance =
        [("round_robin", RoundRobin), ("least_loaded", LeastLoaded), ("nearest", Nearest)],
        [Table], Alteration::Never, "'nearest'";
    /// True if fragments are split and merged by load.
    auto_split: bool = BOOLEAN, [Table], in_place("false"), "true";
    /// The lifetime of cached results. `Some(None)` turns the result cache off.
    cache_ttl: Option<u64> = SECONDS, [Table], in_place("none"), "'5 min'";
    /// The column by which rows expire. An empty name turns that off.
    ttl_column: String = NAME, [Table], in_place(""), "'created'";
    /// The time from the value of that column until a row expires.
    ttl_interval: crate::Lifetime = LIFETIME, [Table], in_place("0"), "'30 d'" with "ttl_column = 'created'";
    /// True if the fields of a record that match no column are ignored.
    unknown_fields: bool = [("reject", false), ("ignore", true)], [KafkaTopic], Alteration::Topic,
        "'ignore'" with "topic = 'events'";
    /// The order in which a partition lists the columns.
    column_order: Vec<String> = COLUMNS, [Partition], Alteration::Never, "'uid, id, created'";
}

impl TableOptions {
    /// Returns the definition of the option with this name.
    pub fn definition(name: &str) -> Option<&'static TableOption> {
        TABLE_OPTIONS.iter().find(|option| option.name == name)
    }

    /// Returns the options that create a table, a topic or a materialized view as it is now. Defaults are omitted.
    pub fn of(catalog: &Catalog, table: &Table) -> TableOptions {
        let topic = catalog.topics().get(&table.id);
        let retention = topic.and_then(|topic| topic.retention).map(Some);
        if let Some(broker) = topic.and_then(|topic| topic.broker.as_ref()) {
            // The caller names the broker's site with TABLESPACE.
            return TableOptions {
                retention,
                topic: Some(broker.name.clone()),
                fragments: Some(broker.partitions),
                unknown_fields: broker.ignores_unknown_fields.then_some(true),
                ..TableOptions::default()
            };
        }
        let layout = TableOptions::of_layout(catalog, table);
        let leaderless = table.leaderless().filter(|_| layout.replication.is_some());
        // A co-located table inherits this from its parent.
        let on_replica_down = layout.colocate_with.is_none().then_some(table.on_replica_down);
        TableOptions {
            retention,
            refresh: catalog.materialized().get(&table.id).and_then(|view| view.refresh).map(Some),
            write_quorum: leaderless.map(|options| options.write_quorum),
            read_quorum: leaderless.map(|options| options.read_quorum),
            sloppy_quorum: leaderless.map(|options| options.sloppy_quorum),
            conflict: leaderless.map(|options| options.conflict),
            topology: leaderless.map(|options| options.topology.clone()),
            on_replica_down: on_replica_down.filter(|policy| *policy != table.replication.default_on_replica_down()),
            read_balance: (table.read_balance != ReadBalance::default()).then_some(table.read_balance),
            auto_split: table.repartitioning.auto.then_some(true),
            cache_ttl: catalog.cache_ttls().get(&table.id).copied().map(Some),
            ttl_column: table.expiry().map(|(column, _)| column.name.clone()),
            ttl_interval: table.expiry().map(|(_, lifetime)| lifetime).filter(|own| *own != crate::Lifetime::default()),
            ..layout
        }
    }

    /// Returns the options that keep the number of a table's fragments and their set of sites.
    ///
    /// Default groups are never named, so that the target of a dump applies its own default. The same goes for the
    /// layout of an unspread table. The options of other replica groups are printed with their sites.
    fn of_layout(catalog: &Catalog, table: &Table) -> TableOptions {
        let mut layout = TableOptions::default();
        if let Fragmentation::Derived { parent, column, .. } = &table.fragmentation {
            layout.colocate_with = catalog.tables().get(parent).map(|parent| parent.name.as_str().to_owned());
            layout.colocate_on = table.position(*column).map(|position| table.columns[position].name.clone());
            return layout;
        }
        if table.is_global() {
            return TableOptions { replication: Some(Replication::Global), ..layout };
        }
        layout.region = catalog.placement().locality_of_table(table).map(|own| Some(own.region));
        layout.survive = Some(catalog.placement().survival_of(table)).filter(|survive| !survive.is_zone());
        if let Some(position) = table.region_column().and_then(|column| table.position(column)) {
            layout.region_column = Some(Some(table.columns[position].name.clone()));
            let in_region = |region| table.fragments.iter().filter(|own| own.bounds.region() == Some(region)).count();
            layout.fragments = table.regions().into_iter().map(in_region).max().filter(|n| *n > 1).map(|n| n as u32);
            return layout;
        }
        // Without the option, the table would get the default region of its database.
        let database = catalog.schemas().database_of(table.name.schema());
        let has_default_region = catalog.session_defaults().iter().any(|own| {
            own.name == DEFAULT_REGION_SETTING
                && own.database.is_none_or(|own| own == database)
                && !own.value.is_empty()
        });
        if has_default_region && catalog.placement().is_default_table(table) {
            layout.region.get_or_insert(None);
        }
        if catalog.placement().is_unspread(table) {
            return layout;
        }
        let is_fragmented = table.fragmentation != Fragmentation::None;
        if let Some(first) = table.fragments.first().filter(|_| !catalog.placement().has_declared_fragments(table)) {
            layout.sites = site_names(catalog, table.fragments.iter().flat_map(|fragment| &fragment.replicas));
            let is_default_table = layout.sites.is_none();
            if is_default_table || is_fragmented {
                // The catalog's limits keep both numbers small.
                layout.fragments = Some(table.fragments.partitions().count() as u32);
                layout.replicas = Some(first.replicas.len() as u32).filter(|replicas| *replicas > 1);
            }
            if is_default_table {
                return layout;
            }
        }
        layout.replication = match table.replication {
            // Without `fragments`, the option asks for one fragment with a replica on each site.
            Replication::All => (!is_fragmented).then_some(Replication::All),
            Replication::Quorum | Replication::Global => Some(table.replication.clone()),
            Replication::Leaderless(_) => Some(Replication::Leaderless(Box::default())),
        };
        layout
    }

    /// Returns the options that create the partition at a position of its table's fragments.
    pub fn of_partition(catalog: &Catalog, table: &Table, position: usize) -> TableOptions {
        let parent = table.fragments.parent(position);
        let has_own_order = table.listed_positions(Some(position)) != table.listed_positions(parent);
        let columns = table.listed_columns(Some(position)).into_iter().map(|column| column.name.clone());
        let locality = catalog.placement().locality_of(&table.fragments[position]);
        let above = parent.and_then(|parent| catalog.placement().locality_of(&table.fragments[parent]));
        let survive = above.as_ref().map_or_else(|| catalog.placement().survival_of(table), |own| own.survive);
        TableOptions {
            survive: locality.as_ref().map(|own| own.survive).filter(|own| *own != survive),
            region: (locality.is_some() || above.is_some()).then(|| locality.map(|own| own.region)),
            sites: site_names(catalog, &table.fragments[position].replicas),
            column_order: has_own_order.then(|| columns.collect()),
            ..TableOptions::default()
        }
    }

    /// Copies the options into the definition of a new table. The caller chooses the fragmentation.
    pub fn apply_to(&self, table: &mut NewTable) {
        table.sites = self.sites().to_vec();
        table.fragments = self.fragments;
        table.regions = self.regions();
        table.replicas = self.replicas.unwrap_or(1);
        table.has_explicit_replication = self.replicas.is_some() || self.replication.is_some();
        table.replication = match self.replication.clone() {
            Some(Replication::Leaderless(defaults)) => Replication::Leaderless(Box::new(self.leaderless(*defaults))),
            other => other.unwrap_or(Replication::All),
        };
        table.group = self.group_options();
        table.on_replica_down = self.on_replica_down.unwrap_or(table.replication.default_on_replica_down());
        table.read_balance = self.read_balance.unwrap_or_default();
        table.auto_split = self.auto_split.unwrap_or_default();
        table.cache_ttl = self.cache_ttl.flatten();
    }

    /// Returns the request of a layout change. The caller adds the fragmentation and the leaderless options.
    pub fn layout_request(&self) -> LayoutRequest {
        LayoutRequest {
            sites: self.sites().to_vec(),
            fragments: self.fragments,
            replicas: self.replicas,
            replication: self.replication.clone(),
            group: self.group_options(),
            on_replica_down: self.on_replica_down,
            regions: self.regions(),
            ..LayoutRequest::default()
        }
    }

    /// Returns the commands that change the options of a relation, other than those of its layout.
    pub fn commands(&self, name: &RelationName) -> Vec<CatalogCommand> {
        let alter = |change| CatalogCommand::AlterTable { table: name.clone(), change };
        let leaderless = Some(self.leaderless_change()).filter(|change| *change != LeaderlessChange::default());
        let commands = [
            self.retention.map(|retention| CatalogCommand::SetRetention { topic: name.clone(), retention }),
            self.refresh.map(|refresh| CatalogCommand::SetRefresh { name: name.clone(), refresh }),
            leaderless.map(TableChange::SetLeaderless).map(alter),
            self.on_replica_down.map(TableChange::SetOnReplicaDown).map(alter),
            self.auto_split.map(TableChange::SetAutoSplit).map(alter),
            self.cache_ttl.map(TableChange::SetCacheTtl).map(alter),
            self.unknown_fields.map(|ignored| CatalogCommand::SetUnknownFields { topic: name.clone(), ignored }),
        ];
        commands.into_iter().flatten().chain(self.expiry_commands(name)).collect()
    }

    /// Returns the commands that set `ttl_column` and `ttl_interval`. A new table also needs them.
    pub fn expiry_commands(&self, name: &RelationName) -> Vec<CatalogCommand> {
        let column = self.ttl_column.clone().map(TableChange::SetExpiryColumn);
        let changes = column.into_iter().chain(self.ttl_interval.map(TableChange::SetLifetime));
        changes.map(|change| CatalogCommand::AlterTable { table: name.clone(), change }).collect()
    }

    /// Returns the options about regions. At most one of `region` and `region_column` may name something.
    pub fn regions(&self) -> RegionOptions {
        let source = match (&self.region, &self.region_column) {
            (_, Some(Some(column))) => Some(RegionSource::Column(column.clone())),
            (Some(Some(region)), _) => Some(RegionSource::Fixed(region.clone())),
            (None, None) => None,
            _ => Some(RegionSource::None),
        };
        RegionOptions { source, survive: self.survive }
    }

    /// Returns the names in `sites`, which are none if the option is not given.
    pub fn sites(&self) -> &[String] {
        self.sites.as_deref().unwrap_or_default()
    }

    /// Returns `settings` with the leaderless options that are given.
    pub fn leaderless(&self, mut settings: LeaderlessOptions) -> LeaderlessOptions {
        settings.apply_change(self.leaderless_change());
        settings.conflict = self.conflict.unwrap_or(settings.conflict);
        settings
    }

    fn leaderless_change(&self) -> LeaderlessChange {
        LeaderlessChange {
            write_quorum: self.write_quorum,
            read_quorum: self.read_quorum,
            sloppy_quorum: self.sloppy_quorum,
            topology: self.topology.clone(),
        }
    }

    fn group_options(&self) -> BTreeMap<String, String> {
        let options = [("quorum", &self.quorum), ("failures", &self.failures), ("election", &self.election)];
        options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))).collect()
    }
}

/// Returns the distinct names of sites, unless one of them is a default group.
fn site_names<'a>(catalog: &Catalog, sites: impl IntoIterator<Item = &'a SiteId>) -> Option<Vec<String>> {
    let mut names = vec![];
    for site in sites {
        if catalog.sites().is_default_group(*site) {
            return None;
        }
        let name = catalog.sites().name_of(*site);
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Some(names)
}
