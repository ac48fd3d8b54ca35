//! The decisions of a copy of a leaderless table: whom it asks for changes ([`next`]), what it may forget ([`Floor`]), and when a write has its quorum ([`Acks`]).
//!
//! All rest on one thing: a copy's clock says up to which commit of each site it has everything. Copies tell each other their clocks, and one that lacks something asks one
//! that has it. What is heard may be old: then a copy asks in vain, or forgets later.

mod acks;
mod floor;
mod follow;

pub use acks::Acks;
pub use floor::Floor;
pub use follow::{Next, Other, Place, next};
