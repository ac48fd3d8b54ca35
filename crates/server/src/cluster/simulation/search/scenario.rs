//! Everything that a seed decides before its run begins.
//!
//! Each run uses only a subset of the workloads and faults. With all of them at once, some would hide the others (Groce
//! et al., *Swarm Testing*, ISSTA 2012).

use std::env;
use std::time::Duration;

use atoll_sim::Rng;

use super::draw::{duration_between, millis_between, one_of};
use super::faults::FaultKind;
use super::probe::ProbeShares;
use super::workload::Shape;
use super::workloads::{self, NamedWorkload};
use crate::cluster::simulation::world::{Distance, Latency};
use crate::config::Election;

/// The sizes of the clusters of consecutive seeds, so that a short search has several. Zero is a standalone server.
/// Only from five nodes on can a group lose its quorum while the cluster keeps its majority. The length is a prime,
/// so that each size meets each workload.
const SIZES: [u16; 19] = [3, 5, 0, 3, 5, 3, 4, 5, 3, 2, 3, 5, 3, 0, 6, 3, 5, 1, 7];

/// The first seed that may draw regions. The fixed seeds are lower.
const FIRST_REGIONAL_SEED: u64 = 1000;

#[derive(Debug)]
pub struct Scenario {
    pub shape: Shape,
    pub latency: Latency,
    /// The paths between the regions while the faults last.
    pub distance: Option<Distance>,
    pub flush_latency: Duration,
    pub lock_timeout: Duration,
    pub election: Election,
    pub probes: ProbeShares,
    /// The time during which strikes begin, without those that stall commits. Many short runs try more combinations
    /// than a few long ones.
    pub duration: Duration,
    pub load: LoadPlan,
    pub faults: FaultPlan,
    pub workloads: Vec<NamedWorkload>,
}

#[derive(Clone, Copy, Debug)]
pub struct LoadPlan {
    /// The mean time between two bursts of steps. Steps cost far more than faults, so most belong to strikes and races.
    pub mean_interval: Duration,
    /// The share of the steps that go to one node, in thousandths. Leases and leaders follow such a node.
    pub favorite_share: usize,
}

#[derive(Clone, Debug)]
pub struct FaultPlan {
    pub kinds: Vec<FaultKind>,
    /// The longest duration of a fault.
    pub longest: Duration,
    /// The share of the faults that wait for a trigger, in thousandths.
    pub triggered_share: usize,
    /// The probability that a strike has a further fault, in thousandths.
    pub follow_up_share: usize,
    /// The share of the strikes that do not wait for the faults of the previous one to end, in thousandths.
    pub overlapping_share: usize,
    /// The share of the strikes that stall commits at disks, in thousandths. It applies if the run has slow disks.
    pub stalling_share: usize,
    /// The share of the other strikes that hold one commit at a participant, in thousandths.
    pub holding_share: usize,
    /// See [`Shape::regions`].
    pub regions: u16,
}

impl Scenario {
    /// Draws a scenario. `ATOLL_SIM_NODES`, `ATOLL_SIM_REGIONS`, `ATOLL_SIM_WORKLOADS` and `ATOLL_SIM_FAULTS` replace
    /// parts of it.
    pub fn draw(seed: u64, rng: &mut Rng) -> Result<Scenario, String> {
        let drawn_size = SIZES[(seed % SIZES.len() as u64) as usize];
        let size = match env::var("ATOLL_SIM_NODES") {
            Ok(text) => text.parse().map_err(|error| format!("ATOLL_SIM_NODES={text}: {error}"))?,
            Err(_) => drawn_size,
        };
        let may_lose_node = rng.chance(300) && size >= 3;
        let distance = draw_distance(seed, size)?;
        let regions = distance.map_or(0, |distance| distance.regions);
        let shape = Shape { nodes: size.max(1), is_standalone: size == 0, may_lose_node, regions };
        let (workloads, shape) = workloads::draw(seed, shape, selection("ATOLL_SIM_WORKLOADS").as_deref(), rng)?;
        let fastest = duration_between(rng, Duration::from_micros(50), Duration::from_millis(2));
        Ok(Scenario {
            shape,
            distance,
            latency: Latency { min: fastest, max: fastest * one_of(rng, &[1, 2, 5, 10]) },
            flush_latency: duration_between(rng, Duration::from_micros(100), Duration::from_millis(8)),
            lock_timeout: millis_between(rng, 100, 5000),
            election: one_of(rng, &[Election::Raft, Election::Raft, Election::Bully, Election::Seer]),
            probes: ProbeShares {
                lowered_thresholds: one_of(rng, &[0, 300, 700, 1000]),
                slow_points: one_of(rng, &[0, 50, 150, 400]),
                race_interval: Duration::from_millis(one_of(rng, &[800, 2000, 5000])),
                keeps_group_logs: shape.may_lose_node,
            },
            duration: millis_between(rng, 8400, 30_000),
            load: LoadPlan {
                mean_interval: millis_between(rng, 300, 2000),
                favorite_share: one_of(rng, &[0, 0, 0, 950]),
            },
            faults: FaultPlan::draw(shape, rng)?,
            workloads,
        })
    }
}

impl FaultPlan {
    fn draw(shape: Shape, rng: &mut Rng) -> Result<FaultPlan, String> {
        let mut possible = FaultKind::ALL.to_vec();
        possible.retain(|kind| shape.nodes > 1 || !kind.needs_peers());
        // No group needs to survive the loss of a second member.
        possible.retain(|kind| !shape.may_lose_node || !kind.may_disqualify_member());
        let share = one_of(rng, &[80, 150, 300]);
        let failovers: Vec<FaultKind> =
            FaultKind::FAILOVERS.into_iter().filter(|kind| possible.contains(kind)).collect();
        let failover = one_of(rng, &failovers);
        // A small cluster stops altogether while the followers of a group stall.
        let stalling_shares: [usize; 3] = if shape.nodes >= 5 { [150, 250, 350] } else { [0, 0, 200] };
        let stalling_share = one_of(rng, &stalling_shares);
        let is_required = |kind: FaultKind| kind == failover || (kind == FaultKind::SlowDisk && stalling_share > 0);
        let mut kinds: Vec<FaultKind> =
            possible.into_iter().filter(|kind| is_required(*kind) || rng.chance(share * kind.weight())).collect();
        if let Some(names) = selection("ATOLL_SIM_FAULTS") {
            let named = |name: &String| {
                let kind = FaultKind::ALL.into_iter().find(|kind| format!("{kind:?}") == *name);
                kind.ok_or_else(|| format!("unknown fault {name}, expected one of {:?}", FaultKind::ALL))
            };
            kinds = names.iter().map(named).collect::<Result<_, _>>()?;
        }
        Ok(FaultPlan {
            kinds,
            longest: Duration::from_secs(one_of(rng, &[4, 6, 8, 8, 16])),
            triggered_share: one_of(rng, &[600, 900, 900]),
            follow_up_share: one_of(rng, &[200, 500, 700]),
            overlapping_share: one_of(rng, &[200, 500, 900]),
            stalling_share,
            // Fewer nodes stop altogether without the client's node.
            holding_share: if shape.nodes >= 3 { one_of(rng, &[250, 400, 500]) } else { 0 },
            regions: shape.regions,
        })
    }
}

/// Draws the regions from a generator of their own, so that they change nothing else in a seed's scenario.
fn draw_distance(seed: u64, nodes: u16) -> Result<Option<Distance>, String> {
    let rng = &mut Rng::new(seed.rotate_left(32));
    let drawn: u16 = if seed >= FIRST_REGIONAL_SEED { one_of(rng, &[0, 0, 0, 0, 0, 2, 3, 3]) } else { 0 };
    let regions = match env::var("ATOLL_SIM_REGIONS") {
        Ok(text) => text.parse::<u16>().map_err(|error| format!("ATOLL_SIM_REGIONS={text}: {error}"))?,
        Err(_) => drawn,
    };
    let distance = Distance {
        regions: regions.min(nodes),
        round_trip: Duration::from_millis(one_of(rng, &[10, 60, 100, 200])),
        losses_per_mille: one_of(rng, &[0, 1, 10]),
    };
    Ok((distance.regions > 1).then_some(distance))
}

/// Returns the names that a variable lists, if it is set.
fn selection(variable: &str) -> Option<Vec<String>> {
    let names = env::var(variable).ok()?;
    Some(names.split(',').filter(|name| !name.is_empty()).map(String::from).collect())
}
