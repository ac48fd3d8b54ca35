//! Triggers, which fire on the node that runs the statement.
//!
//! Invariant: only the row executor fires triggers. Replicas, moves and splits receive finished rows, so a trigger
//! fires once for each row.

mod built_in;
mod cascades;
mod copy;
mod events;
mod queue;
mod table;

pub use built_in::BUILT_IN_TRIGGER_FUNCTIONS;
pub(crate) use cascades::Cascades;
pub use copy::TriggeredCopy;
pub(crate) use queue::EventQueue;
pub use queue::fire_deferred_triggers;

use super::bound::rules::RuleCache;
use super::state::context::RunContext;
use crate::access::Identity;
use crate::schema::Definitions;
use atoll_model::{RelationId, Result, TriggerEvent, TriggerTiming};
use std::sync::Arc;

/// Fires the TRUNCATE triggers of a table that have the given timing.
///
/// # Errors
/// Those of the triggers.
pub async fn fire_truncate_triggers(
    cx: &RunContext,
    definitions: &Arc<Definitions>,
    identity: &Identity,
    table: RelationId,
    timing: TriggerTiming,
) -> Result<()> {
    let rules = RuleCache::new(definitions, identity, false).table(table)?;
    rules.fire_for_statement(cx, timing, TriggerEvent::Truncate, &[], None).await
}
