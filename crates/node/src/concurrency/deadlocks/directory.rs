//! Finds the node of a waiting transaction from one of its lock owner IDs.
//!
//! A participant knows only the ID of a lock's owner. Each participant is therefore mapped to one member of the term,
//! at which waiting transactions register their IDs. Transactions that do not wait cannot be part of a cycle, and
//! register nothing.
//!
//! Invariant: an entry only says which node to ask. An outdated entry costs a request, and a missing one delays
//! detection until the waiter's next check. Neither can make a transaction a victim.

use super::graph::LockOwner;
use crate::cluster::term::wire::DirectoryRequest;
use crate::cluster::term::{NodeRequest, Term};
use atoll_model::{NodeId, Result};
use atoll_ports::join::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The number of later registrations that an entry survives at least.
const GENERATION_SIZE: usize = 16_384;

/// One node's part of the directory: the current generation of entries, and the previous one.
#[derive(Default)]
pub(crate) struct WaiterDirectory(Mutex<[HashMap<LockOwner, NodeId>; 2]>);

impl WaiterDirectory {
    /// Handles a request from a node.
    pub(crate) fn respond(&self, from: NodeId, request: DirectoryRequest) -> Vec<NodeId> {
        let mut generations = self.0.lock();
        let [current, previous] = &mut *generations;
        match request {
            DirectoryRequest::Register(owners) => {
                if current.len() >= GENERATION_SIZE {
                    *previous = std::mem::take(current);
                }
                current.extend(owners.into_iter().map(|owner| (owner, from)));
                vec![]
            }
            DirectoryRequest::Find(owners) => {
                owners.iter().filter_map(|owner| current.get(owner).or(previous.get(owner)).copied()).collect()
            }
        }
    }

    /// Sends a request about `owners` to the members that are responsible for them, and merges the responses.
    ///
    /// # Errors
    /// A transport error, if one of these members does not respond.
    pub(super) async fn call(
        &self,
        term: &Term,
        request: fn(Vec<LockOwner>) -> DirectoryRequest,
        owners: Vec<LockOwner>,
    ) -> Result<BTreeSet<NodeId>> {
        let me = term.me().node;
        let mut members: Vec<NodeId> = term.other_members().iter().map(|member| member.node).chain([me]).collect();
        members.sort_unstable();
        let mut by_member: BTreeMap<NodeId, Vec<LockOwner>> = BTreeMap::new();
        for (participant, id) in owners.into_iter().filter(|(_, id)| *id != 0) {
            by_member.entry(members[participant.0 as usize % members.len()]).or_default().push((participant, id));
        }
        let calls = by_member.into_iter().map(|(member, owners)| async move {
            if member == me {
                return Ok(self.respond(me, request(owners)));
            }
            term.call::<Vec<NodeId>>(member, &NodeRequest::Waiters(request(owners))).await
        });
        let mut nodes = BTreeSet::new();
        for response in join_all(calls).await {
            nodes.extend(response?);
        }
        Ok(nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::ParticipantId;

    #[test]
    fn keeps_recent_entries_and_drops_old_ones() {
        let directory = WaiterDirectory::default();
        let size = GENERATION_SIZE as u64;
        for id in 0..=2 * size {
            directory.respond(NodeId(2), DirectoryRequest::Register(vec![(ParticipantId(1), id)]));
        }
        let find = |id| directory.respond(NodeId(1), DirectoryRequest::Find(vec![(ParticipantId(1), id)]));
        assert_eq!([0, size, 2 * size].map(find), [vec![], vec![NodeId(2)], vec![NodeId(2)]]);
    }
}
