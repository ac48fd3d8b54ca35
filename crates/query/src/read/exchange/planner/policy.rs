//! The choices of the stage planner that do not depend on the plan.
//!
//! Invariant: a policy selects only among plans that return the same rows.

use crate::read::FunctionCodec;
use atoll_model::NodeId;

/// The value of the setting `atoll.distribute`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DistributionMode {
    /// Distributes a query if the session's node would otherwise receive many rows.
    #[default]
    Auto,
    /// Distributes every query that can be distributed.
    On,
    /// Like `On`, but shuffles wherever it can, instead of broadcasting or gathering.
    Shuffle,
    /// Distributes no query.
    Off,
}

impl DistributionMode {
    /// Parses a validated value of the setting.
    pub fn from_setting(value: &str) -> Self {
        match value {
            "on" => DistributionMode::On,
            "shuffle" => DistributionMode::Shuffle,
            "off" => DistributionMode::Off,
            _ => DistributionMode::Auto,
        }
    }
}

#[derive(Clone, Copy)]
pub(in crate::read) struct Policy {
    pub mode: DistributionMode,
    /// The node that returns the result.
    pub session: NodeId,
    /// Determines which functions can run on other nodes.
    pub functions: &'static dyn FunctionCodec,
}
