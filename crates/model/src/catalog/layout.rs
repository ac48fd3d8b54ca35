//! Changes of a table's *layout*: its fragmentation, allocation and replication.
//!
//! A change that only adds, moves or drops replicas is a [`ReplicaChange`]. Any other is a
//! [`Repartition`](super::Repartition) whose sources are all fragments.
//!
//! Invariant: a group of co-located tables has at most one of the two in progress.

use super::{Allocation, Catalog, Fragment, NewFragment, NewFragmentation, OnReplicaDown, Replication, Table};
use crate::{FragmentId, Fragmentation, RelationId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
    /// Set if the request spreads an unspread table. It then fails for any other table.
    #[serde(default)]
    pub spread: Option<super::SpreadCause>,
    /// Unavailable sites, which are the last choice for a replica.
    pub down_sites: Vec<SiteId>,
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
}

/// The settings that a table gets when its layout change completes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TargetLayout {
    /// The fragmentation scheme.
    pub fragmentation: Fragmentation,
    /// The replication protocol.
    pub replication: Replication,
    /// The behavior of writes while a replica's site is down.
    pub on_replica_down: OnReplicaDown,
    /// The placement of later fragments.
    pub allocation: Allocation,
    /// True if the fragments have relation names, like those of `PARTITION OF`.
    pub is_declared: bool,
    /// True if each target fragment has the rows of the source fragment at the same position.
    pub keeps_bounds: bool,
    /// True if writers ignore the target fragments, which the switching transaction fills under the table locks.
    pub blocks_writers: bool,
}

/// The replicas on which a root table and its co-located tables are converging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaChange {
    /// Identifies the change. No fragment has this ID.
    pub id: FragmentId,
    /// The settings that take effect at the end.
    pub layout: TargetLayout,
    /// The sites of each fragment at the start.
    pub previous: Vec<Vec<SiteId>>,
    /// The sites of each fragment at the end.
    pub sites: Vec<Vec<SiteId>>,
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
    pub(super) fn next_replicas(&self, table: &Table) -> Vec<(usize, SiteId)> {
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

impl Fragment {
    /// Creates a fragment whose replicas all serve.
    pub(super) fn serving(id: FragmentId, name: String, bounds: crate::FragmentBounds, replicas: Vec<SiteId>) -> Self {
        let (adopted, joining, stale_replicas) = Default::default();
        Fragment { id, name, bounds, replicas, adopted, joining, stale_replicas, lost: false, original_id: None }
    }

    /// Returns true if one of the replicas is being replaced.
    pub(super) fn is_moving(&self) -> bool {
        self.joining.values().chain(self.stale_replicas.values()).any(|replica| replica.replaces.is_some())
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
}

impl Catalog {
    /// Returns the tables co-located with `table` that record a repartition or replica change, parents first.
    pub fn changing_tables(&self, table: RelationId) -> Vec<Arc<Table>> {
        let mut tables = self.co_located_tables(table);
        tables.retain(|table| table.change_id().is_some());
        tables
    }

    /// Describes a table's layout in one line, without the bounds of its fragments.
    pub fn describe_layout(&self, table: &Table) -> String {
        let by = |strategy: &str| {
            let key = table.fragmentation_positions().into_iter().map(|position| &*table.columns[position].name);
            format!(" {strategy} ({})", key.collect::<Vec<_>>().join(", "))
        };
        let scheme = match &table.fragmentation {
            Fragmentation::None => String::new(),
            Fragmentation::List(_) => by("by list"),
            Fragmentation::Range(_) => by("by range"),
            Fragmentation::Hash(_) => by("by hash"),
            Fragmentation::Nested { .. } => by("in subpartitions by"),
            Fragmentation::Derived { parent, .. } => {
                by(&format!("co-located with {} on", self.tables.get(parent).map_or("", |parent| parent.name.as_str())))
            }
        };
        let stored: Vec<_> = table.fragments.iter().map(|fragment| self.storage_sites_of(fragment)).collect();
        let sites: BTreeSet<String> = stored.iter().flatten().map(|site| self.site_name(*site)).collect();
        let is_on_groups = table.fragments.iter().flat_map(Fragment::all_replicas).all(|site| self.is_group(site));
        let count = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        format!(
            "{}{scheme}, {} ({}), on {}",
            count(stored.len(), "fragment"),
            count(stored.iter().map(Vec::len).min().unwrap_or(0), "replica"),
            if is_on_groups { Replication::Quorum.name() } else { table.replication.name() },
            Vec::from_iter(sites).join(", ")
        )
    }

    /// Returns the sites that physically store a fragment, those of the serving replicas first.
    pub(super) fn storage_sites_of(&self, fragment: &Fragment) -> Vec<SiteId> {
        fragment.all_replicas().flat_map(|site| self.storage_sites(site)).collect()
    }
}
