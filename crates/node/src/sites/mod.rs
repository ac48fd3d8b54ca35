//! Sites and replication: the open sites, the choice among a fragment's replicas, replica groups and leaderless tables.

pub(crate) mod copy_limit;
pub(crate) mod damage;
pub(crate) mod groups;
pub(crate) mod hosts;
pub(crate) mod leaderless;
pub(crate) mod lost_groups;
pub(crate) mod member_segments;
pub(crate) mod ownership;
pub(crate) mod registry;
pub(crate) mod route;
mod sampling;
mod statistics;
mod write_metrics;
