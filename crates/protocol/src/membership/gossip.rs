//! Selects the node records to piggyback on a membership message: at most [`MAX_UPDATES`], regardless of the number of
//! nodes.
//!
//! The receiver's own record comes first if it is not marked alive, so that the receiver can refute it. Recent changes
//! come next. Each is sent in a number of messages that is logarithmic in the number of nodes (SWIM, section 4.1). The
//! remaining slots are filled round-robin from all records, with a separate cursor for each receiver. A node that
//! missed a change therefore receives every record within n / [`MIN_ROUND_ROBIN_UPDATES`] messages, for n nodes.
//!
//! Test: `every_receiver_gets_all_records_despite_constant_changes`.

use super::member::Member;
use super::message::{MAX_UPDATES, State, Update};
use super::options::MIN_ROUND_ROBIN_UPDATES;
use atoll_model::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Returns the number of messages in which a change is sent, in a cluster of `nodes` nodes.
pub(super) fn retransmit_count(nodes: usize) -> u32 {
    3 * (usize::BITS - nodes.leading_zeros())
}

/// Selects the records for a message to `to`, which is `None` for a receiver that is not a member yet.
pub(super) fn select(members: &mut BTreeMap<NodeId, Member>, to: Option<NodeId>) -> Vec<Update> {
    let mut chosen = BTreeSet::new();
    let receiver_to_refute = to.filter(|to| members.get(to).is_some_and(|member| member.state() != State::Alive));
    chosen.extend(receiver_to_refute);

    let mut changed: Vec<(Reverse<u32>, NodeId)> = members
        .iter()
        .filter(|(node, member)| member.retransmits_left > 0 && Some(**node) != to)
        .map(|(node, member)| (Reverse(member.retransmits_left), *node))
        .collect();
    changed.sort_unstable();
    for (_, node) in changed.into_iter().take(MAX_UPDATES - MIN_ROUND_ROBIN_UPDATES - chosen.len()) {
        chosen.insert(node);
        if let Some(member) = members.get_mut(&node) {
            member.retransmits_left -= 1;
        }
    }

    let cursor = to.and_then(|to| members.get(&to)).and_then(|member| member.cursor);
    let after = cursor.map_or(Bound::Unbounded, Bound::Excluded);
    let upto = cursor.map_or(Bound::Excluded(NodeId(0)), Bound::Included);
    let round_robin = members.range((after, Bound::Unbounded)).chain(members.range((Bound::Unbounded, upto)));
    let round_robin = round_robin.map(|(node, _)| *node).filter(|node| Some(*node) != to);
    let round_robin: Vec<NodeId> =
        round_robin.filter(|node| !chosen.contains(node)).take(MAX_UPDATES - chosen.len()).collect();
    if let Some(last) = round_robin.last().copied()
        && let Some(receiver) = to.and_then(|to| members.get_mut(&to))
    {
        receiver.cursor = Some(last);
    }
    chosen.extend(round_robin);

    let update = |member: &Member| Update { record: member.record.clone(), round_trip: member.round_trip };
    chosen.iter().filter_map(|node| members.get(node)).map(update).collect()
}

#[cfg(test)]
mod tests {
    use super::super::message::{Address, Claim, Record};
    use super::*;
    use crate::membership::Options;
    use crate::time::Time;

    fn test_members(nodes: u16) -> BTreeMap<NodeId, Member> {
        let member = |n| {
            let record =
                Record { node: NodeId(n), address: Address(format!("n{n}:1")), claim: Claim::alive(1), crashes: 0 };
            (NodeId(n), Member::new(Time(0), record, &Options::default()))
        };
        (1..=nodes).map(member).collect()
    }

    #[test]
    fn every_receiver_gets_all_records_despite_constant_changes() {
        let mut members = test_members(100);
        let mut received: BTreeMap<u16, BTreeSet<NodeId>> = BTreeMap::new();
        for _ in 0..100 / MIN_ROUND_ROBIN_UPDATES + 1 {
            for to in [1, 7, 50] {
                members.values_mut().take(40).for_each(|member| member.retransmits_left = 5);
                let updates = select(&mut members, Some(NodeId(to)));
                assert_eq!(updates.len(), MAX_UPDATES);
                received.entry(to).or_default().extend(updates.iter().map(|update| update.record.node));
            }
        }
        assert!(received.values().all(|nodes| nodes.len() == 99), "{received:?}");
    }

    #[test]
    fn changes_are_sent_a_bounded_number_of_times() {
        let mut members = test_members(60);
        let changed: Vec<NodeId> = (21..=60).map(NodeId).collect();
        for node in &changed {
            members.get_mut(node).expect("all 60 nodes are members").retransmits_left = retransmit_count(60);
        }
        for _ in 0..40 * retransmit_count(60) as usize / (MAX_UPDATES - MIN_ROUND_ROBIN_UPDATES) + 1 {
            select(&mut members, Some(NodeId(1)));
        }
        assert!(members.values().all(|member| member.retransmits_left == 0));
        assert_eq!((retransmit_count(3), retransmit_count(60)), (6, 18));
    }
}
