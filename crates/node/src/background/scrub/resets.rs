//! Shows the resets of damaged nodes beside the scrub's own findings.

use atoll_ports::scrub::{Damage, DamageState};
use atoll_protocol::reset::{Ledger, Reset, ResetState};

/// Returns the damage of each node that is still a member.
pub(crate) fn list_resets(ledger: &Ledger) -> Vec<Damage> {
    ledger.resets().iter().filter_map(describe).collect()
}

fn describe(reset: &Reset) -> Option<Damage> {
    let state = match reset.state {
        ResetState::Damaged => DamageState::Damaged,
        ResetState::Leaving | ResetState::Rebuilding => DamageState::Repairing,
        ResetState::Healed => DamageState::Repaired,
        ResetState::Removed => return None,
    };
    let detail = match &reset.obstacle {
        Some(obstacle) => format!("{}; the node cannot rebuild itself because {obstacle}", reset.error),
        None => reset.error.clone(),
    };
    Some(Damage { found_at: reset.detected_at, ..Damage::of_files(Some(reset.node), state, detail) })
}
