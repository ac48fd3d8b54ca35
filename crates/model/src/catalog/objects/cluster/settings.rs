//! The settings that apply to a whole cluster, which `ALTER CLUSTER` changes.
//!
//! Invariant: a catalog without stored settings replicates and rebalances nothing by itself. Only founding a cluster or
//! `ALTER CLUSTER` turns that on.

use super::repository::{parse_duration, parse_size};
use crate::{Error, ErrorKind, GroupOptions, NodeId, Result, Site, is_region_name};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// The lowest `copy_rate_limit`. A copy pauses after steps of several megabytes, and cannot be cancelled meanwhile.
const MIN_COPY_RATE: u64 = 1 << 20;

/// The replication of tables that are created without placement options.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DefaultReplication {
    /// Each fragment has one replica, on an embedded site.
    None,
    /// Each fragment is stored in a default group.
    Quorum,
}

impl FromStr for DefaultReplication {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        match text {
            "none" => Ok(DefaultReplication::None),
            "quorum" => Ok(DefaultReplication::Quorum),
            _ => Err("expected quorum or none"),
        }
    }
}

/// The fragments with which a default table starts, unless it specifies any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DefaultLayout {
    /// One fragment, in the home group of the table's database.
    Together,
    /// Hash fragments in all default groups.
    Spread,
}

/// The condition on its size under which an unspread table spreads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SpreadThreshold {
    /// [`SpreadThreshold::DEFAULT_BYTES`] if there are more nodes than replicas. Otherwise every node stores every row,
    /// and spreading saves no space.
    Auto,
    /// No table spreads because of its size or its load.
    #[serde(untagged)]
    Off,
    /// This many bytes, with any number of nodes.
    #[serde(untagged)]
    Size(u64),
}

impl SpreadThreshold {
    /// The size that applies unless one is set.
    pub const DEFAULT_BYTES: u64 = 256 << 20;
}

/// The values of the cluster settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// The replication of new tables without placement options.
    pub default_replication: DefaultReplication,
    /// The fragments of new default tables.
    #[serde(skip_serializing_if = "is_unset_layout")]
    pub default_layout: DefaultLayout,
    /// The size above which an unspread table spreads.
    #[serde(skip_serializing_if = "is_unset_threshold")]
    pub spread_threshold: SpreadThreshold,
    /// The number of members of each default group, if there are enough nodes.
    pub default_replicas: u32,
    /// How long a node may be down before its replicas are rebuilt elsewhere. `None` means forever.
    pub replace_after: Option<Duration>,
    /// The number of automatic rebuilds and moves that may run at once.
    pub max_concurrent_repairs: u32,
    /// True if new nodes receive their share of the default tables without a command.
    pub auto_rebalance: bool,
    /// The nodes to which nothing moves automatically.
    pub drained_nodes: BTreeSet<NodeId>,
    /// True if a default group is led from the node that makes most of its requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leaders_follow_clients: bool,
    /// The bounds on old row versions.
    #[serde(skip_serializing_if = "SnapshotSettings::are_unset")]
    pub snapshots: SnapshotSettings,
    /// The bytes of changes that a replication slot may retain. It also applies to a standalone server.
    #[serde(skip_serializing_if = "is_unset_slot_limit")]
    pub slot_disk_limit: u64,
    /// The bytes of rows above which a fragment is split, if its table [allows](crate::Placement::splits_by_size) that.
    /// It also applies to a standalone server.
    #[serde(skip_serializing_if = "is_unset_split_threshold")]
    pub split_threshold: Option<u64>,
    /// The bytes per second that the rebuilds and moves of one node may copy together, or `None` for no limit. It also
    /// applies to a standalone server.
    #[serde(skip_serializing_if = "is_unset_copy_limit")]
    pub copy_rate_limit: Option<u64>,
    /// The region of the coordinator and of the default groups' leaders, while it has running nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary_region: Option<String>,
    /// The regions whose groups `REMOVE NODE` is about to drop. They take no new rows or copies meanwhile.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub closed_regions: BTreeSet<String>,
    /// The number that is added to new hidden keys. A promotion raises it above the keys of the former primary.
    #[serde(skip_serializing_if = "is_unset_offset")]
    pub row_id_offset: i64,
}

/// The bounds on old row versions. They also apply to a standalone server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSettings {
    /// How long old versions are kept if no open snapshot needs them.
    pub retention: Duration,
    /// The bytes of old versions on one node, above which the oldest are removed even if a snapshot needs them.
    pub disk_limit: u64,
}

impl SnapshotSettings {
    /// The settings of a catalog that stores none.
    pub const DEFAULT: SnapshotSettings = SnapshotSettings { retention: Duration::from_secs(900), disk_limit: 8 << 30 };

    fn are_unset(&self) -> bool {
        *self == SnapshotSettings::DEFAULT
    }
}

impl ClusterSettings {
    /// The settings of a newly founded cluster, which `ALTER CLUSTER RESET` restores.
    pub const NEW_CLUSTER: ClusterSettings = ClusterSettings {
        default_replication: DefaultReplication::Quorum,
        default_layout: DefaultLayout::Together,
        spread_threshold: SpreadThreshold::Auto,
        default_replicas: 3,
        replace_after: Some(Duration::from_secs(300)),
        max_concurrent_repairs: 2,
        auto_rebalance: true,
        drained_nodes: BTreeSet::new(),
        leaders_follow_clients: true,
        snapshots: SnapshotSettings::DEFAULT,
        slot_disk_limit: 8 << 30,
        split_threshold: Some(8 << 30),
        copy_rate_limit: Some(64 << 20),
        primary_region: None,
        closed_regions: BTreeSet::new(),
        row_id_offset: 0,
    };

    /// Returns true if a setting about the placement of data has been stored.
    pub fn affect_placement(&self) -> bool {
        let ClusterSettings { snapshots, slot_disk_limit, split_threshold, copy_rate_limit, .. } = *self;
        *self
            != ClusterSettings {
                snapshots,
                slot_disk_limit,
                split_threshold,
                copy_rate_limit,
                row_id_offset: self.row_id_offset,
                ..ClusterSettings::default()
            }
    }

    /// Returns the node of a default group, unless that node is drained or the group's region is closed.
    pub(crate) fn staying_owner(&self, group: &Site) -> Option<NodeId> {
        let is_closed = group.region().is_some_and(|region| self.closed_regions.contains(region));
        group.default_for().filter(|owner| !is_closed && !self.drained_nodes.contains(owner))
    }

    /// Returns the size above which a table spreads, if that many nodes receive new fragments.
    pub fn spread_size(&self, nodes: usize) -> Option<u64> {
        match self.spread_threshold {
            SpreadThreshold::Auto => (nodes > self.default_replicas as usize).then_some(SpreadThreshold::DEFAULT_BYTES),
            SpreadThreshold::Off => None,
            SpreadThreshold::Size(bytes) => Some(bytes),
        }
    }

    pub(crate) fn are_unset(&self) -> bool {
        *self == ClusterSettings::default()
    }

    pub(crate) fn need_format_11(&self) -> bool {
        !is_unset_layout(&self.default_layout)
            || !is_unset_threshold(&self.spread_threshold)
            || !self.snapshots.are_unset()
    }

    pub(crate) fn need_format_12(&self) -> bool {
        self.spread_threshold == SpreadThreshold::Auto
            || self.leaders_follow_clients
            || !is_unset_slot_limit(&self.slot_disk_limit)
    }

    pub(crate) fn need_format_13(&self) -> bool {
        !is_unset_split_threshold(&self.split_threshold)
            || !is_unset_copy_limit(&self.copy_rate_limit)
            || self.primary_region.is_some()
            || !self.closed_regions.is_empty()
            || !is_unset_offset(&self.row_id_offset)
    }
}

fn is_unset_layout(layout: &DefaultLayout) -> bool {
    *layout == ClusterSettings::default().default_layout
}

fn is_unset_threshold(threshold: &SpreadThreshold) -> bool {
    *threshold == ClusterSettings::default().spread_threshold
}

fn is_unset_slot_limit(limit: &u64) -> bool {
    *limit == ClusterSettings::default().slot_disk_limit
}

fn is_unset_split_threshold(threshold: &Option<u64>) -> bool {
    *threshold == ClusterSettings::default().split_threshold
}

fn is_unset_offset(offset: &i64) -> bool {
    *offset == 0
}

fn is_unset_copy_limit(limit: &Option<u64>) -> bool {
    *limit == ClusterSettings::default().copy_rate_limit
}

/// The settings of a catalog that stores none.
impl Default for ClusterSettings {
    fn default() -> Self {
        ClusterSettings {
            default_replication: DefaultReplication::None,
            default_layout: DefaultLayout::Spread,
            spread_threshold: SpreadThreshold::Size(SpreadThreshold::DEFAULT_BYTES),
            replace_after: None,
            auto_rebalance: false,
            leaders_follow_clients: false,
            ..ClusterSettings::NEW_CLUSTER
        }
    }
}

/// The SQL name and the text format of a cluster setting.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSetting {
    /// The name in `ALTER CLUSTER`.
    pub name: &'static str,
    /// A sentence for `atoll.cluster_settings`.
    pub description: &'static str,
    valid_values: &'static str,
    format: fn(&ClusterSettings) -> String,
    /// Stores a value that is given in lower case, or returns `None` if it is invalid.
    parse: fn(&mut ClusterSettings, &str) -> Option<()>,
}

impl ClusterSetting {
    /// All settings.
    pub const ALL: [ClusterSetting; 15] = [
        ClusterSetting {
            name: "default_replication",
            description: "The replication of new tables without placement options.",
            valid_values: "quorum, none",
            format: |settings| match settings.default_replication {
                DefaultReplication::None => "none".to_owned(),
                DefaultReplication::Quorum => "quorum".to_owned(),
            },
            parse: |settings, text| text.parse().ok().map(|value| settings.default_replication = value),
        },
        ClusterSetting {
            name: "default_replicas",
            description: "The number of replicas of all default tables.",
            valid_values: "3 to 15",
            format: |settings| settings.default_replicas.to_string(),
            parse: |settings, text| count(text, GroupOptions::SIZES).map(|value| settings.default_replicas = value),
        },
        ClusterSetting {
            name: "replace_after",
            description: "How long a node may be down before its replicas are rebuilt elsewhere.",
            valid_values: "off, or an interval of at least one second, such as '5min'",
            format: |settings| settings.replace_after.map_or_else(|| "off".to_owned(), format_duration),
            parse: |settings, text| {
                settings.replace_after = if text == "off" { None } else { Some(parse_duration(text)?) };
                Some(())
            },
        },
        ClusterSetting {
            name: "max_concurrent_repairs",
            description: "The number of automatic rebuilds and moves that may run at once.",
            valid_values: "1 to 64",
            format: |settings| settings.max_concurrent_repairs.to_string(),
            parse: |settings, text| count(text, 1..=64).map(|value| settings.max_concurrent_repairs = value),
        },
        ClusterSetting {
            name: "auto_rebalance",
            description: "Whether new nodes receive their share of the default tables without a command.",
            valid_values: "on, off",
            format: |settings| String::from(if settings.auto_rebalance { "on" } else { "off" }),
            parse: |settings, text| boolean(text).map(|value| settings.auto_rebalance = value),
        },
        ClusterSetting {
            name: "drained_nodes",
            description: "The nodes to which nothing moves automatically.",
            valid_values: "a list of node IDs, such as '2, 5', or ''",
            format: |settings| Vec::from_iter(settings.drained_nodes.iter().map(NodeId::to_string)).join(", "),
            parse: |settings, text| nodes(text).map(|value| settings.drained_nodes = value),
        },
        ClusterSetting {
            name: "default_layout",
            description: "Whether new default tables start as one fragment beside the others, or on all nodes.",
            valid_values: "together, spread",
            format: |settings| match settings.default_layout {
                DefaultLayout::Together => "together".to_owned(),
                DefaultLayout::Spread => "spread".to_owned(),
            },
            parse: |settings, text| layout(text).map(|value| settings.default_layout = value),
        },
        ClusterSetting {
            name: "spread_threshold",
            description: "The size above which a table that started as one fragment spreads over all nodes.",
            valid_values: "auto, off, or a size such as '256MB'",
            format: |settings| match settings.spread_threshold {
                SpreadThreshold::Auto => "auto".to_owned(),
                SpreadThreshold::Off => "off".to_owned(),
                SpreadThreshold::Size(bytes) => format_size(bytes),
            },
            parse: |settings, text| threshold(text).map(|value| settings.spread_threshold = value),
        },
        ClusterSetting {
            name: "snapshot_retention",
            description: "How far into the past AS OF SYSTEM TIME can read.",
            valid_values: "an interval of at least one second, such as '15min'",
            format: |settings| format_duration(settings.snapshots.retention),
            parse: |settings, text| parse_duration(text).map(|value| settings.snapshots.retention = value),
        },
        ClusterSetting {
            name: "snapshot_disk_limit",
            description: "The size of the old row versions on a node, above which the oldest snapshots fail.",
            valid_values: "a size such as '8GB'",
            format: |settings| format_size(settings.snapshots.disk_limit),
            parse: |settings, text| parse_size(text).map(|value| settings.snapshots.disk_limit = value),
        },
        ClusterSetting {
            name: "leaders_follow_clients",
            description: "Whether a default group is led from the node that makes most of its requests.",
            valid_values: "on, off",
            format: |settings| String::from(if settings.leaders_follow_clients { "on" } else { "off" }),
            parse: |settings, text| boolean(text).map(|value| settings.leaders_follow_clients = value),
        },
        ClusterSetting {
            name: "slot_disk_limit",
            description: "The size of the changes that a replication slot retains, above which it is invalidated.",
            valid_values: "a size such as '8GB'",
            format: |settings| format_size(settings.slot_disk_limit),
            parse: |settings, text| parse_size(text).map(|value| settings.slot_disk_limit = value),
        },
        ClusterSetting {
            name: "split_threshold",
            description: "The size above which a fragment is split, if Atoll manages the fragments of its table.",
            valid_values: "off, or a size such as '8GB'",
            format: |settings| settings.split_threshold.map_or_else(|| "off".to_owned(), format_size),
            parse: |settings, text| {
                settings.split_threshold = if text == "off" { None } else { Some(parse_size(text)?) };
                Some(())
            },
        },
        ClusterSetting {
            name: "copy_rate_limit",
            description: "The size that the rebuilds and moves of one node may copy per second.",
            valid_values: "off, or a size of at least '1MB'",
            format: |settings| settings.copy_rate_limit.map_or_else(|| "off".to_owned(), format_size),
            parse: |settings, text| {
                let rate = || parse_size(text).filter(|bytes| *bytes >= MIN_COPY_RATE);
                settings.copy_rate_limit = if text == "off" { None } else { Some(rate()?) };
                Some(())
            },
        },
        ClusterSetting {
            name: "primary_region",
            description: "The region of the coordinator and of the leaders of default tables.",
            valid_values: "the name of a region, or ''",
            format: |settings| settings.primary_region.clone().unwrap_or_default(),
            parse: |settings, text| {
                let name = || is_region_name(text).then(|| text.to_owned());
                settings.primary_region = if text.is_empty() { None } else { Some(name()?) };
                Some(())
            },
        },
    ];

    /// Returns true if a standalone server has the setting too.
    pub fn applies_to_standalone(&self) -> bool {
        matches!(
            self.name,
            "snapshot_retention" | "snapshot_disk_limit" | "slot_disk_limit" | "split_threshold" | "copy_rate_limit"
        )
    }

    /// Looks up a setting.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub fn named(name: &str) -> Result<ClusterSetting> {
        Self::ALL.into_iter().find(|setting| setting.name == name).ok_or_else(|| {
            Error::new(ErrorKind::UndefinedObject, format!("unrecognized cluster setting \"{name}\""))
                .hint("Use SELECT * FROM atoll.cluster_settings to list the settings.")
        })
    }

    /// Returns the setting's value as text.
    pub fn get(&self, settings: &ClusterSettings) -> String {
        (self.format)(settings)
    }

    /// Changes the setting's value.
    ///
    /// # Errors
    /// `InvalidParameterValue`.
    pub fn set(&self, settings: &mut ClusterSettings, value: &str) -> Result<()> {
        (self.parse)(settings, &value.trim().to_lowercase()).ok_or_else(|| {
            let message = format!("invalid value for cluster setting \"{}\": \"{value}\"", self.name);
            Error::new(ErrorKind::InvalidParameterValue, message)
                .detail(format!("Valid values: {}.", self.valid_values))
        })
    }
}

fn count(text: &str, range: RangeInclusive<usize>) -> Option<u32> {
    text.parse::<u32>().ok().filter(|count| range.contains(&(*count as usize)))
}

fn boolean(text: &str) -> Option<bool> {
    match text {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

fn layout(text: &str) -> Option<DefaultLayout> {
    match text {
        "together" => Some(DefaultLayout::Together),
        "spread" => Some(DefaultLayout::Spread),
        _ => None,
    }
}

fn threshold(text: &str) -> Option<SpreadThreshold> {
    match text {
        "auto" => Some(SpreadThreshold::Auto),
        "off" => Some(SpreadThreshold::Off),
        _ => parse_size(text).map(SpreadThreshold::Size),
    }
}

fn nodes(text: &str) -> Option<BTreeSet<NodeId>> {
    text.split_terminator(',').map(|node| node.trim().parse().ok().map(NodeId)).collect()
}

fn format_size(bytes: u64) -> String {
    let units = [(1 << 40, "TB"), (1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "kB")];
    let (size, unit) = units.into_iter().find(|(size, _)| bytes.is_multiple_of(*size)).unwrap_or((1, "B"));
    format!("{}{unit}", bytes / size)
}

fn format_duration(duration: Duration) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    let millis = duration.as_millis();
    let (length, unit) = units.into_iter().find(|(length, _)| millis.is_multiple_of(*length)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / length)
}
