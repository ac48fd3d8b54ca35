//! Limits the membership messages in flight and logs delivery failures.
//!
//! Invariant: at most [`MAX_IN_FLIGHT_PER_NODE`] messages are in flight to one address, and to at most
//! [`MAX_ADDRESSES`] addresses, so an unresponsive node does not delay the others. Excess messages are dropped, which
//! the protocol tolerates like any packet loss.

use atoll_model::ErrorKind;
use atoll_ports::transport::RpcError;
use atoll_protocol::membership::{Address, MAX_MEMBERS};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maximum number of messages in flight to one address. It allows for a heartbeat, an ack and extra probes.
const MAX_IN_FLIGHT_PER_NODE: usize = 8;

/// Maximum number of addresses with messages in flight. It exceeds the number of members, because non-members are sent
/// rejections.
const MAX_ADDRESSES: usize = 2 * MAX_MEMBERS;

/// Maximum number of rejections that are recorded so that each is logged once.
const MAX_RECORDED_REJECTIONS: usize = 64;

/// One node's outgoing messages.
#[derive(Debug, Default)]
pub(super) struct InFlightLimiter {
    in_flight: Mutex<BTreeMap<Address, usize>>,
    rejections: Mutex<BTreeMap<Address, String>>,
}

impl InFlightLimiter {
    /// Reserves a slot for one message, or returns false if there is none. The slot must be returned with
    /// [`InFlightLimiter::release`].
    pub(super) fn try_acquire(&self, to: &Address) -> bool {
        let mut in_flight = self.in_flight.lock();
        if in_flight.len() >= MAX_ADDRESSES && !in_flight.contains_key(to) {
            return false;
        }
        let count = in_flight.entry(to.clone()).or_default();
        let has_room = *count < MAX_IN_FLIGHT_PER_NODE;
        *count += usize::from(has_room);
        has_room
    }

    /// Releases the slot of a message that was delivered or lost.
    pub(super) fn release(&self, to: &Address) {
        let mut in_flight = self.in_flight.lock();
        if let Some(count) = in_flight.get_mut(to) {
            *count -= 1;
            if *count == 0 {
                in_flight.remove(to);
            }
        }
    }

    /// Logs why a node rejects this node's messages, if the reason has changed.
    pub(super) fn log_result(&self, to: &Address, failure: Option<&RpcError>) {
        let mut rejections = self.rejections.lock();
        match failure {
            None => drop(rejections.remove(to)),
            Some(RpcError::Remote(error))
                if rejections.get(to).is_none_or(|last_message| last_message != error.message()) =>
            {
                if error.kind() == ErrorKind::CannotConnectNow {
                    // The node is starting or shutting down.
                    tracing::info!(address = %to, %error, "another node is not accepting messages yet");
                } else {
                    tracing::warn!(address = %to, %error, hint = error.hint_text(), "another node rejected a message from this node");
                }
                if rejections.len() >= MAX_RECORDED_REJECTIONS {
                    rejections.clear();
                }
                rejections.insert(to.clone(), error.message().to_owned());
            }
            Some(failure) => tracing::trace!(address = %to, %failure, "could not deliver a membership message"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_messages_per_node_without_blocking_others() {
        let traffic = InFlightLimiter::default();
        let slow = Address("a:1".into());
        let other = Address("b:1".into());
        assert!((0..MAX_IN_FLIGHT_PER_NODE).all(|_| traffic.try_acquire(&slow)));
        assert!(!traffic.try_acquire(&slow));
        assert!(traffic.try_acquire(&other));
        traffic.release(&slow);
        assert!(traffic.try_acquire(&slow));
    }
}
