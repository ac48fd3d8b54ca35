//! Changes of a table's *layout*: its fragmentation, allocation and replication.
//!
//! A change that only adds, moves or drops replicas is a [`ReplicaChange`]. Any other is a
//! [`Repartition`](crate::Repartition) whose sources are all fragments.
//!
//! Invariant: a group of co-located tables has at most one of the two in progress.

use crate::{
    ColumnId, Fragment, FragmentBounds, FragmentId, NewFragment, NewFragmentation, OnReplicaDown, RelationId,
    ReplicaChange, Replication, SiteId, Table, TargetLayout,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of a table's fragments that gain a replica at the same time.
const MAX_CONCURRENT_BACKFILLS: usize = 4;

/// A requested layout. Whatever is `None` or empty follows from the table's current layout.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LayoutRequest {
    /// The fragmentation scheme.
    pub fragmentation: Option<NewFragmentation>,
    /// The fragments that are declared together with the scheme.
    pub declared: Vec<NewFragment>,
    /// The number of hash fragments.
    pub fragments: Option<u32>,
    /// The number of replicas of each fragment. For a quorum table, the size of its replica groups.
    pub replicas: Option<u32>,
    /// The sites over which the replicas are spread evenly.
    pub sites: Vec<String>,
    /// The replication protocol.
    pub replication: Option<Replication>,
    /// True if the table becomes a default table (`replication = 'default'`).
    #[serde(default)]
    pub on_default_groups: bool,
    /// Options for the table's replica groups.
    pub group: BTreeMap<String, String>,
    /// The behavior of writes while a replica's site is down.
    pub on_replica_down: Option<OnReplicaDown>,
    /// Set if the request spreads a table. It then fails if a statement has chosen the table's layout.
    #[serde(default)]
    pub spread: Option<SpreadCause>,
    /// The layout that Atoll has chosen. Without one, only an unspread table can spread, by its whole key.
    #[serde(default)]
    pub plan: Option<SpreadPlan>,
    /// Unavailable sites, which are the last choice for a replica.
    pub down_sites: Vec<SiteId>,
    /// The regions of the rows.
    #[serde(default, skip_serializing_if = "crate::RegionOptions::is_empty")]
    pub regions: crate::RegionOptions,
}

/// A step of a layout change, applied as a catalog change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LayoutStep {
    /// Starts a replica change or a repartition.
    Begin(Box<LayoutRequest>),
    /// Starts the next backfills of a replica change.
    AddReplicas,
    /// Completes a replica change by dropping the surplus replicas.
    Finish,
    /// Abandons the change, and drops the replicas and fragments that do not serve yet.
    Cancel,
    /// Gives a table with a region column its fragments in a new region.
    AddRegion(String),
    /// Drops such a table's fragments in a region. The caller must check under the table's lock that they are empty.
    DropRegion(String),
    /// Gives up the rows that a table, and those that are co-located with it, store only in a region.
    AbandonRegion(String),
}

impl ReplicaChange {
    /// Returns the step that can be applied now, or `None` while the change waits for backfills.
    pub fn next_step(&self, table: &Table) -> Option<LayoutStep> {
        let serves = |(fragment, sites): (&Fragment, &Vec<SiteId>)| {
            !fragment.lost && sites.iter().all(|site| fragment.replicas.contains(site))
        };
        if table.fragments.iter().zip(&self.sites).all(serves) {
            return Some(LayoutStep::Finish);
        }
        (!self.next_replicas(table).is_empty()).then_some(LayoutStep::AddReplicas)
    }

    /// Returns the fragment position and the site of each replica that can start now.
    pub(crate) fn next_replicas(&self, table: &Table) -> Vec<(usize, SiteId)> {
        let running = table.fragments.iter().filter(|fragment| !fragment.joining.is_empty()).count();
        let missing =
            table.fragments.iter().zip(&self.sites).enumerate().filter_map(|(position, (fragment, sites))| {
                let is_idle = !fragment.lost && fragment.joining.is_empty() && !fragment.is_moving();
                let site = sites.iter().find(|site| is_idle && !fragment.all_replicas().any(|own| own == **site))?;
                Some((position, *site))
            });
        missing.take(MAX_CONCURRENT_BACKFILLS.saturating_sub(running)).collect()
    }

    /// Returns the fragment position and the site of each replica that the change adds.
    pub fn added_replicas(&self) -> impl Iterator<Item = (usize, SiteId)> {
        self.sites.iter().zip(&self.previous).enumerate().flat_map(|(position, (sites, previous))| {
            sites.iter().filter(move |site| !previous.contains(site)).map(move |site| (position, *site))
        })
    }

    /// Returns true if `table` has exactly the requested replicas and settings.
    pub fn is_complete(&self, table: &Table) -> bool {
        let current = table.fragments.iter().map(|fragment| fragment.all_replicas().collect::<BTreeSet<_>>());
        current.eq(self.sites.iter().map(|sites| sites.iter().copied().collect::<BTreeSet<_>>()))
            && table.replication == self.layout.replication
            && table.on_replica_down == self.layout.on_replica_down
    }
}

impl Table {
    /// Returns the target of the layout change in progress.
    pub fn target_layout(&self) -> Option<&TargetLayout> {
        match &self.repartitioning.in_progress {
            Some(repartition) => repartition.layout.as_deref(),
            None => self.repartitioning.replica_change.as_ref().map(|change| &change.layout),
        }
    }

    /// Returns the ID of the repartition or replica change in progress.
    pub fn change_id(&self) -> Option<FragmentId> {
        let replica_change = self.repartitioning.replica_change.as_ref().map(|change| change.id);
        replica_change.or_else(|| Some(self.target_fragments().first()?.id))
    }

    /// Returns the table with the settings and fragments that its layout change will give it, if it has one.
    pub fn with_target_layout(&self) -> Table {
        let mut table = self.clone();
        let Some(layout) = self.target_layout() else { return table };
        table.fragmentation = layout.fragmentation.clone();
        (table.replication, table.on_replica_down) = (layout.replication.clone(), layout.on_replica_down);
        if table.leaderless().is_some() {
            table.remove_orders(|_, _| true);
        }
        if let Some(repartition) = table.repartitioning.in_progress.take() {
            table.fragments = repartition.targets;
        }
        if let Some(change) = table.repartitioning.replica_change.take() {
            for (fragment, sites) in table.fragments.iter_mut().zip(change.sites) {
                (fragment.replicas, fragment.joining, fragment.stale_replicas) = (sites, [].into(), [].into());
            }
        }
        table
    }

    /// Returns true if a layout change with [`SpreadCause::Automatic`] is in progress.
    pub fn is_spreading_automatically(&self) -> bool {
        self.repartitioning.in_progress.as_ref().is_some_and(|change| change.by_load && change.layout.is_some())
    }

    /// Returns true while an unspread table moves with its database, to relieve a node.
    pub fn is_moving_automatically(&self) -> bool {
        self.is_moving_by_repartition() && self.repartitioning.in_progress.as_ref().is_some_and(|change| change.by_load)
    }

    /// Returns true while a fragment that has exceeded `split_threshold` is being split.
    pub fn is_splitting_by_size(&self) -> bool {
        self.repartitioning.in_progress.as_ref().is_some_and(|change| change.by_size)
    }

    /// Returns true if the change in progress was not requested, and must therefore not disturb clients.
    pub fn yields_to_clients(&self) -> bool {
        self.is_spreading_automatically() || self.is_moving_automatically() || self.is_splitting_by_size()
    }

    /// Returns the prefix of the fragment names that an unspread table will have. Renaming a table does not change it.
    pub(crate) fn spread_prefix(&self) -> &str {
        self.fragments.first().and_then(|only| only.name.strip_suffix("_0")).unwrap_or(self.name.as_str())
    }
}

/// The reason for spreading a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpreadCause {
    /// A statement needs the fragments.
    Statement,
    /// The background job has chosen the table. The change yields to all statements.
    Automatic,
}

/// The shard key and the fragments that Atoll has chosen for a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SpreadPlan {
    /// The shard key.
    pub key: Vec<ColumnId>,
    /// The founder of the table's [family](crate::Family).
    pub family: RelationId,
    /// The bounds and the default group of each hash fragment.
    pub fragments: Vec<(FragmentBounds, SiteId)>,
}

impl LayoutRequest {
    /// Creates the request that spreads an unspread table.
    pub fn spreading(cause: SpreadCause) -> Self {
        LayoutRequest { spread: Some(cause), ..LayoutRequest::default() }
    }
}

/// Returns true if the fragment can remain in service without its replica on `site`, either temporarily or, if `lost`,
/// permanently.
pub(crate) fn can_mark_stale(table: &Table, fragment: &Fragment, site: SiteId, lost: bool) -> bool {
    let is_dispensable = (lost || table.on_replica_down == OnReplicaDown::CatchUp) && fragment.replicas.len() > 1;
    fragment.joining.contains_key(&site) || (is_dispensable && fragment.replicas.contains(&site))
}
