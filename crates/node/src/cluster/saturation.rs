//! Decides, without I/O, whether a node is saturated.
//!
//! Invariant: a node needs relief only while another has more spare processor time. Nodes that share their processors
//! or their quota have the same amount, so none of them does.

use atoll_model::NodeId;
use atoll_ports::cpu::CpuCounters;
use std::collections::BTreeMap;

// These three are shares of the saturated node's cores.

/// The most that a saturated node has to spare.
const MAX_SPARE: f64 = 0.15;
/// The least that it uses itself. Below that, other programs are the cause.
const MIN_USED: f64 = 0.25;
/// The least that another node must have to spare.
const MIN_RELIEF: f64 = 0.3;

/// The time for which a node must need relief without a break.
const MIN_SECONDS: f64 = 15.0;

/// A node's averages during a period, in cores.
#[derive(Clone, Copy)]
struct Usage {
    seconds: f64,
    cores: f64,
    used: f64,
    spare: f64,
}

impl Usage {
    /// Returns `None` if the node has restarted, or its limits have changed.
    fn between(old: &CpuCounters, new: &CpuCounters) -> Option<Usage> {
        let seconds = new.clock - old.clock;
        let cores = new.limits.iter().map(|limit| limit.cores);
        if seconds <= 0.0 || new.used < old.used || old.limits.iter().map(|limit| limit.cores).ne(cores.clone()) {
            return None;
        }
        let unused = old.limits.iter().zip(&new.limits).map(|(old, new)| new.unused - old.unused);
        let used = (new.used - old.used) / seconds;
        let spare = unused.reduce(f64::min)? / seconds;
        Some(Usage { seconds, cores: cores.reduce(f64::min)?, used, spare })
    }

    fn is_relieved_by(&self, other: &Usage) -> bool {
        self.spare <= MAX_SPARE * self.cores
            && self.used >= MIN_USED * self.cores
            && other.spare >= MIN_RELIEF * self.cores
    }
}

/// The recent history of the nodes' processors.
#[derive(Default)]
pub(crate) struct Saturation {
    counters: BTreeMap<NodeId, CpuCounters>,
    /// The averages of the last period.
    usages: Vec<(NodeId, Usage)>,
    /// The time for which each node has needed relief.
    seconds: BTreeMap<NodeId, f64>,
}

impl Saturation {
    /// Records a reading of all nodes, and returns those that have needed relief for long enough.
    pub(crate) fn step(&mut self, counters: BTreeMap<NodeId, CpuCounters>) -> Vec<NodeId> {
        let usages: Vec<(NodeId, Usage)> = counters
            .iter()
            .filter_map(|(node, new)| Some((*node, Usage::between(self.counters.get(node)?, new)?)))
            .collect();
        let seconds = usages
            .iter()
            .filter(|(_, usage)| usages.iter().any(|(_, other)| usage.is_relieved_by(other)))
            .map(|(node, usage)| (*node, usage.seconds + self.seconds.get(node).copied().unwrap_or_default()))
            .collect();
        *self = Saturation { counters, usages, seconds };
        self.seconds.iter().filter(|(_, seconds)| **seconds >= MIN_SECONDS).map(|(node, _)| *node).collect()
    }

    /// Returns the node with the most time to spare, and the share of a saturated node's load that it can take without
    /// becoming saturated itself.
    pub(crate) fn spare_capacity(&self, saturated: NodeId) -> Option<(NodeId, f64)> {
        let (_, busy) = self.usages.iter().find(|(node, _)| *node == saturated)?;
        let (node, idlest) = self.usages.iter().max_by(|a, b| a.1.spare.total_cmp(&b.1.spare))?;
        Some((*node, (idlest.spare - MAX_SPARE * idlest.cores) / busy.used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::cpu::CpuLimit;

    /// The cores that a node uses, and the size and the unused cores of each of its limits.
    type Rates = (f64, &'static [(f64, f64)]);

    const BUSY: Rates = (3.8, &[(4.0, 0.1)]);
    const IDLE: Rates = (0.2, &[(4.0, 3.7)]);

    /// Returns the saturated nodes after periods of five seconds.
    fn saturated_after(periods: &[[Rates; 2]]) -> Vec<NodeId> {
        let mut saturation = Saturation::default();
        let mut saturated: Vec<NodeId> = vec![];
        let mut all = [(); 2].map(|()| CpuCounters { clock: 0.0, used: 0.0, limits: vec![] });
        for period in periods {
            for (counters, &(used, limits)) in all.iter_mut().zip(period) {
                counters.clock += 5.0;
                counters.used += 5.0 * used;
                counters.limits.resize(limits.len(), CpuLimit { cores: 0.0, unused: 0.0 });
                for (limit, &(cores, unused)) in counters.limits.iter_mut().zip(limits) {
                    *limit = CpuLimit { cores, unused: limit.unused + 5.0 * unused };
                }
            }
            saturated = saturation.step([NodeId(1), NodeId(2)].into_iter().zip(all.clone()).collect());
        }
        for node in &saturated {
            let capacity = saturation.spare_capacity(*node);
            assert!(capacity.is_some_and(|(other, share)| other == NodeId(2) && share > 0.7 && share < 0.9));
        }
        saturated
    }

    #[test]
    fn node_is_saturated_only_while_another_has_time_to_spare() {
        let cases: [(&str, [Rates; 2], bool); 7] = [
            ("separate machines", [BUSY, IDLE], true),
            ("one machine", [BUSY, (0.1, BUSY.1)], false),
            ("a half-used machine", [(2.0, &[(4.0, 2.0)]), IDLE], false),
            ("another busy program", [(0.2, BUSY.1), IDLE], false),
            ("separate quotas", [(1.0, &[(8.0, 6.0), (1.0, 0.0)]), (0.1, &[(8.0, 6.0), (1.0, 0.9)])], true),
            ("one quota", [(0.9, &[(8.0, 7.0), (1.0, 0.0)]), (0.1, &[(8.0, 7.0), (1.0, 0.0)])], false),
            ("quotas on a busy machine", [(1.0, &[(2.0, 0.1), (1.0, 0.0)]), (0.1, &[(2.0, 0.1), (1.0, 0.9)])], false),
        ];
        for (name, period, expected) in cases {
            assert_eq!(saturated_after(&[period; 4]), Vec::from_iter(expected.then_some(NodeId(1))), "{name}");
        }
    }

    #[test]
    fn saturation_must_last() {
        let (busy, resized): ([Rates; 2], Rates) = ([BUSY, IDLE], (2.0, &[(2.0, 0.0)]));
        assert!(saturated_after(&[busy; 3]).is_empty());
        assert!(saturated_after(&[busy, busy, busy, [IDLE; 2], busy, busy]).is_empty());
        assert!(saturated_after(&[busy, busy, busy, [resized, IDLE]]).is_empty());
    }
}
