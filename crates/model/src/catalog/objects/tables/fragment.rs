//! Fragments, their replicas, and the state of the changes to them that are in progress.

use crate::{
    CatalogVersion, FragmentBounds, FragmentId, Fragmentation, LeaderlessOptions, Locality, RelationId, Revision,
    SiteId, Survival,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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

impl Fragment {
    /// Creates a fragment whose replicas all serve.
    pub(crate) fn serving(id: FragmentId, name: String, bounds: FragmentBounds, replicas: Vec<SiteId>) -> Self {
        let (adopted, joining, stale_replicas) = Default::default();
        Fragment { id, name, bounds, replicas, adopted, joining, stale_replicas, lost: false, original_id: None }
    }

    /// Returns true if one of the replicas is being replaced.
    pub(crate) fn is_moving(&self) -> bool {
        self.joining.values().chain(self.stale_replicas.values()).any(|replica| replica.replaces.is_some())
    }

    /// Returns the fragment's OID in `pg_class`.
    pub fn oid(&self) -> u32 {
        self.original_id.unwrap_or(self.id).0
    }

    /// Returns the sites of all replicas, whether serving or not.
    pub fn all_replicas(&self) -> impl Iterator<Item = SiteId> {
        self.written_replicas().chain(self.stale_replicas.keys().copied())
    }

    /// Returns the sites of the replicas that receive writes.
    pub fn written_replicas(&self) -> impl Iterator<Item = SiteId> {
        self.replicas.iter().chain(self.joining.keys()).copied()
    }

    /// Returns true if any replica has missed writes and has not caught up yet.
    pub fn has_stale_replicas(&self) -> bool {
        !self.stale_replicas.is_empty() || self.joining.values().any(|replica| replica.stale)
    }
}

impl Revision for Allocation {}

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
    /// True if the table started as one fragment, and its layout has not changed since. See
    /// [`Placement::is_unspread`](crate::Placement::is_unspread).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_spread: bool,
    /// The founder of the table's [family](crate::Family), if Atoll chooses its shard key. Release 0.4.0 discards this,
    /// and the table then keeps its layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family: Option<RelationId>,
    /// The region of a default table that belongs to one as a whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The failure that the fragments in a region survive.
    #[serde(default, skip_serializing_if = "Survival::is_zone")]
    pub survive: Survival,
}

impl Allocation {
    /// The allocation of a default table.
    pub const DEFAULT_GROUPS: Allocation = Allocation {
        sites: Vec::new(),
        replicas: 1,
        on_default_groups: true,
        may_spread: false,
        family: None,
        region: None,
        survive: Survival::Zone,
    };

    /// Creates an allocation to the given sites, or to all embedded sites if there are none.
    pub fn new(sites: Vec<SiteId>, replicas: u32) -> Self {
        Allocation { sites, replicas, on_default_groups: false, ..Allocation::DEFAULT_GROUPS }
    }

    /// Returns the allocation of a default table in the groups of a locality, or else in the ordinary ones.
    pub fn in_locality(locality: Option<Locality>) -> Self {
        let survive = locality.as_ref().map_or(Survival::Zone, |own| own.survive);
        Allocation { region: locality.map(|own| own.region), survive, ..Allocation::DEFAULT_GROUPS }
    }

    /// Returns the locality of a table that belongs to one region.
    pub fn locality(&self) -> Option<Locality> {
        Some(Locality::new(self.region.as_deref()?, self.survive))
    }
}

/// A fragment of a table and the sites of its replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fragment {
    /// The fragment's ID.
    pub id: FragmentId,
    /// The name declared with `PARTITION OF`, or the table's name followed by a number.
    pub name: String,
    /// The bounds that determine which rows belong to the fragment.
    pub bounds: FragmentBounds,
    /// The sites of the serving replicas, which are read and written. Never empty and free of duplicates.
    pub replicas: Vec<SiteId>,
    /// Adopted replicas by site, each with the name of the external table (`schema.table`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adopted: BTreeMap<SiteId, String>,
    /// Replicas that are being backfilled. They are written but never read, and are not used for locks or uniqueness
    /// checks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joining: BTreeMap<SiteId, PendingReplica>,
    /// Replicas that were marked stale because their site was down. They are neither read nor written, and pass through
    /// `joining` before they serve again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "behind")]
    pub stale_replicas: BTreeMap<SiteId, PendingReplica>,
    /// True if no replica is known to have all committed rows. The fragment is neither read nor written until an
    /// operator accepts the loss.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// The OID of a partition, if it was attached as a table or has since got new storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<FragmentId>,
}

/// The state of a replica that is joining or stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingReplica {
    /// The replica that this one replaces, which is dropped on promotion.
    pub replaces: Option<SiteId>,
    /// True if the replica may have rows that have since been deleted or updated on the serving replicas.
    pub stale: bool,
    /// The catalog version at which the replica started joining or was marked stale. Identifies one backfill attempt.
    pub since: CatalogVersion,
}

/// The behavior of a write to a replicated fragment while one of its sites is down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnReplicaDown {
    /// The write fails.
    #[default]
    Refuse,
    /// The replica is marked stale and catches up when its site returns.
    CatchUp,
}

impl OnReplicaDown {
    /// Returns the behavior's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            OnReplicaDown::Refuse => "refuse",
            OnReplicaDown::CatchUp => "catch_up",
        }
    }
}

/// The replication protocol of a fragment. Match it exhaustively, so that adding a protocol causes a compile error
/// wherever it matters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Replication {
    /// Read one, write all.
    All,
    /// The fragment's only replica is a replica group, whose members share a replicated log.
    Quorum,
    /// Any replica accepts writes and propagates them to the others.
    Leaderless(Box<LeaderlessOptions>),
    /// Read one, write all, with a replica in every default group.
    Global,
}

impl Replication {
    /// Returns the protocol's name in SQL.
    pub fn name(&self) -> &'static str {
        match self {
            Replication::All => "all",
            Replication::Quorum => "quorum",
            Replication::Leaderless(_) => "leaderless",
            Replication::Global => "global",
        }
    }
}

/// The policy that selects a replica for a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadBalance {
    /// Each replica in turn.
    #[default]
    RoundRobin,
    /// The replica with the fewest reads in progress.
    LeastLoaded,
    /// The replica with the lowest latency.
    Nearest,
}
