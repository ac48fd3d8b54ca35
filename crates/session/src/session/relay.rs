//! The relay: decides which queries and changes without routines a session forwards to the leader of their tables.
//!
//! A relayed statement is a [shipped call](super::shipping). The leader plans and runs it, in the branch that the
//! session's transaction has there. The session and the transaction stay on the client's node, so the next statement
//! can run on either node, and the transaction commits and fails like any other.
//!
//! Invariant: the choice changes no result, because the leader declines a statement that needs the client's node.

use super::block::TransactionBlock;
use crate::settings::Relay;
use atoll_query::read::DistributionMode;
use atoll_query::row::RowPlan;

/// Returns true if a statement without routines should be relayed, provided that one group has all its tables.
pub(super) fn is_wanted(block: &TransactionBlock, plan: &RowPlan) -> bool {
    let settings = block.settings();
    let cluster = &*block.shared().cluster;
    let is_chosen = match settings.relay() {
        // A call costs the leader more than a shipped plan, so it must save requests. The leader would begin a long
        // statement only to decline it.
        Relay::Auto => block.is_open() && !plan.is_query_or_simple_change() && plan.is_likely_short(),
        Relay::On => true,
        Relay::Off => false,
    };
    is_chosen
        && !matches!(settings.distribution(), DistributionMode::On | DistributionMode::Shuffle)
        && (plan.reads_remote_site(cluster) || plan.changes_remote_table(cluster))
}
