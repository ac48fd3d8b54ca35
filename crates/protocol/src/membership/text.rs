//! Human-readable text for effects.

use super::Effect;
use std::fmt;

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Send(to, message) => write!(f, "to {to}: {message}"),
            Effect::Changed(incarnation, state) => {
                write!(f, "node {} (incarnation {}) is {state}", incarnation.node, incarnation.number)
            }
            Effect::Rejected(node, address, reason) => write!(f, "reject node {node} at {address}: {reason}"),
            Effect::RejectedBy(node, address, reason) => write!(f, "rejected by node {node} at {address}: {reason}"),
            Effect::Paused(duration) => write!(f, "was paused for {duration:?}"),
            Effect::Terminated => f.write_str("terminated"),
        }
    }
}
