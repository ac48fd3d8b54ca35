//! Transactions on a group's leader, from the first statement of a [`branch`] to its [`commit`].

pub(super) mod branch;
mod builds;
pub(super) mod commit;
pub(super) mod held;
mod inheritance;
pub(super) mod inquiry;
pub(super) mod leader;
pub(super) mod physical;
mod reads;
mod record;
mod staged;
pub(super) mod status;
mod throttle;
mod votes;
