//! The nouns of leaderless tables: what is known of a row's writes ([`Version`]), what is shown of them, and what copies tell and send each other.
//!
//! Invariant: [`Version::join`] is commutative, associative and idempotent, and what is shown depends on the version alone. So copies that have joined the same
//! writes, in any order and however often, show the same.

mod clock;
mod copy;
mod json;
mod shown;
#[cfg(test)]
mod tests;
mod undo;
mod version;

pub use clock::{Clock, Dot};
pub use copy::{Asked, Forget, Head, Item, Kind, Piece, RequestRecord, Role, Shape, Standing};
pub use shown::{Loss, Operation};
pub use version::{Increment, MAX_SET_BYTES, Rules, Version, Writer};

/// The constraint that a write is said to violate whose request was done before.
pub const REQUEST_CONSTRAINT: &str = "atoll_request_id";
