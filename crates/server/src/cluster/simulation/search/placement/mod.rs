//! The layouts that a scenario gives its tables, and the state of the cluster that stores them.
//!
//! Invariant: every layout has all transactional guarantees, and needs at most [`max_replicas`] nodes. If the scenario
//! may lose a node, every layout survives that.

mod health;
mod setup;

use std::sync::Arc;

use atoll_model::{Catalog, Table};
use atoll_sim::Rng;

pub use health::{check_available, check_groups, check_settled, check_writable, verify};
pub use setup::{partition_tables, set_up_cluster};

use super::draw::one_of;
use super::workload::{Context, Shape, SharedTable, Verdict};

/// The embedded sites of a standalone server, in addition to its first.
const EXTRA_SITES: [&str; 2] = ["second", "third"];

/// The layout of a new table.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The number of hash fragments, or `None` for a table without any option.
    fragments: Option<u64>,
    replication: Replication,
}

impl Placement {
    pub fn draw(shape: Shape, rng: &mut Rng) -> Placement {
        let replication = Replication::draw(shape, rng);
        let fragments = match replication {
            Replication::Default if rng.chance(350) => None,
            Replication::Default => return Placement::draw_sharded(shape, rng),
            Replication::All { .. } | Replication::Quorum { .. } => Some(rng.between(1, 3)),
        };
        Placement { fragments, replication }
    }

    /// Draws a default table in several groups. It needs distributed commits, and can have global indexes.
    pub fn draw_sharded(shape: Shape, rng: &mut Rng) -> Placement {
        let fragments = rng.between(2, u64::from(shape.nodes).max(3));
        Placement { fragments: Some(fragments), replication: Replication::Default }
    }

    /// Returns the text that follows `CREATE TABLE t (...)`. It must be the first DDL of its transaction.
    pub fn clause(&self, key: &str) -> String {
        let Some(fragments) = self.fragments else { return String::new() };
        let options = match self.replication {
            Replication::Default => String::new(),
            other => format!(", {}", other.options()),
        };
        format!("PARTITION BY HASH ({key}) WITH (fragments = {fragments}{options})")
    }
}

/// The way in which the fragments of a table are replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// That of a table without options.
    Default,
    All {
        replicas: u64,
        on_replica_down: &'static str,
    },
    /// Replica groups other than the default ones.
    Quorum {
        replicas: u64,
        quorum: &'static str,
        election: &'static str,
    },
}

impl Replication {
    pub fn draw(shape: Shape, rng: &mut Rng) -> Replication {
        let most = u64::from(max_replicas(shape));
        match rng.below(10) {
            0..3 if !shape.may_lose_node => Replication::All {
                replicas: rng.between(1, most.min(3)),
                on_replica_down: one_of(rng, &["refuse", "catch_up", "catch_up"]),
            },
            // The groups of a standalone server take separate snapshots.
            3 if shape.nodes >= 3 => Replication::Quorum {
                replicas: rng.between(3, most),
                quorum: one_of(rng, &["majority", "cabinet"]),
                election: one_of(rng, &["seer", "bully", "raft"]),
            },
            _ => Replication::Default,
        }
    }

    /// Returns the options that give an existing table this replication.
    pub fn options(self) -> String {
        match self {
            Replication::Default => "replication = 'default'".to_owned(),
            Replication::All { replicas, on_replica_down } => {
                format!("replication = 'all', replicas = {replicas}, on_replica_down = '{on_replica_down}'")
            }
            Replication::Quorum { replicas, quorum, election } => {
                format!("replication = 'quorum', replicas = {replicas}, quorum = '{quorum}', election = '{election}'")
            }
        }
    }
}

/// Returns the most replicas of any fragment. A cluster never keeps fewer nodes.
pub fn max_replicas(shape: Shape) -> u16 {
    if shape.is_standalone { 1 + EXTRA_SITES.len() as u16 } else { shape.nodes.min(5) }
}

/// Returns a clause of `ALTER TABLE` that partitions a table by ranges or lists of its key. Any key has a partition.
pub fn draw_partitions(table: &SharedTable, rng: &mut Rng) -> String {
    let low = rng.between(1, 4);
    let high = low + rng.between(2, 20);
    let (strategy, bounds) = if rng.chance(700) {
        let range = |from: &str, to: &str| format!("FOR VALUES FROM ({from}) TO ({to})");
        let low = low.to_string();
        let high = high.to_string();
        ("RANGE", [range("MINVALUE", &low), range(&low, &high), range(&high, "MAXVALUE")])
    } else {
        let first = format!("FOR VALUES IN (0, {low}, {high})");
        let second = format!("FOR VALUES IN ({}, {})", low + 1, high + 1);
        ("LIST", [first, second, "DEFAULT".to_owned()])
    };
    let partition = |(number, bounds): (usize, &String)| format!("PARTITION {}_p{number} {bounds}", table.name);
    let partitions: Vec<String> = bounds.iter().enumerate().map(partition).collect();
    format!("PARTITION BY {strategy} ({}) ({})", table.key, partitions.join(", "))
}

/// Sometimes returns the statement that makes a table global. Scenarios without regions draw nothing here.
pub fn draw_global(catalog: &Catalog, table: &Table, rng: &mut Rng) -> Option<String> {
    let is_alone = catalog.placement().co_located(table.id).len() == 1;
    let has_regions = catalog.sites().regional_groups().next().is_some();
    (has_regions && is_alone && rng.chance(300))
        .then(|| format!("ALTER TABLE {} SET (replication = 'global')", table.name))
}

/// Returns the node's current catalog. It costs far less than a query of the system views.
pub async fn catalog(cx: &mut Context) -> Verdict<Arc<Catalog>> {
    Ok(cx.client.database().await?.catalog())
}
