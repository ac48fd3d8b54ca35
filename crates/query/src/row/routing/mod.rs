//! Chooses the route of a statement, and the physical plan for it. Start at `route.rs`.

mod destination;
mod location;
mod planning;
pub(super) mod route;
pub(super) mod statistics;
