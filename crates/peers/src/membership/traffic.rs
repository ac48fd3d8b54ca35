//! Limits the membership messages in flight and logs delivery failures.
//!
//! Invariant: at most [`MAX_IN_FLIGHT_PER_NODE`] messages are in flight to one address, and to at most
//! [`MAX_ADDRESSES`] addresses, so an unresponsive node does not delay the others. Excess messages are dropped, as any
//! network may do. The state machine resends what it needs.

use atoll_model::ErrorKind;
use atoll_ports::transport::Failure;
use atoll_protocol::membership::{Address, MEMBERS};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of messages in flight to one address. It allows for a heartbeat, an ack and extra probes.
const PER_NODE: usize = 8;

/// Maximum number of addresses with messages in flight. It exceeds the number of members, because non-members are sent
/// rejections.
const ADDRESSES: usize = 2 * MEMBERS;

/// Maximum number of rejections that are recorded so that each is logged once.
const REFUSALS: usize = 64;

/// One node's outgoing messages.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    under_way: Mutex<BTreeMap<Address, usize>>,
    refusals: Mutex<BTreeMap<Address, String>>,
}

impl Traffic {
    /// Reserves a slot for one message, or returns false if there is none. The slot must be returned with
    /// [`Traffic::release`].
    pub(super) fn enter(&self, to: &Address) -> bool {
        let mut under_way = self.under_way.lock();
        if under_way.len() >= ADDRESSES && !under_way.contains_key(to) {
            return false;
        }
        let count = under_way.entry(to.clone()).or_default();
        let has_room = *count < PER_NODE;
        *count += usize::from(has_room);
        has_room
    }

    /// Releases the slot of a message that was delivered or lost.
    pub(super) fn leave(&self, to: &Address) {
        let mut under_way = self.under_way.lock();
        if let Some(count) = under_way.get_mut(to) {
            *count -= 1;
            if *count == 0 {
                under_way.remove(to);
            }
        }
    }

    /// Logs why a node rejects this node's messages, if the reason has changed.
    pub(super) fn note(&self, to: &Address, failure: Option<&Failure>) {
        let mut refusals = self.refusals.lock();
        match failure {
            None => drop(refusals.remove(to)),
            Some(Failure::Answered(error)) if refusals.get(to).is_none_or(|known| known != error.message()) => {
                if error.kind() == ErrorKind::CannotConnectNow {
                    // The node is starting or shutting down.
                    tracing::info!(address = %to, %error, "another node is not accepting messages yet");
                } else {
                    tracing::warn!(address = %to, %error, hint = error.hint_text(), "another node rejected a message from this node");
                }
                if refusals.len() >= REFUSALS {
                    refusals.clear();
                }
                refusals.insert(to.clone(), error.message().to_owned());
            }
            Some(failure) => tracing::trace!(address = %to, %failure, "could not deliver a membership message"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_to_one_node_are_bounded_and_others_go_on() {
        let (traffic, slow, other) = (Traffic::default(), Address("a:1".into()), Address("b:1".into()));
        assert!((0..PER_NODE).all(|_| traffic.enter(&slow)));
        assert!(!traffic.enter(&slow));
        assert!(traffic.enter(&other));
        traffic.leave(&slow);
        assert!(traffic.enter(&slow));
    }
}
