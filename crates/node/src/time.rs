//! The wall clock, for timestamps that are shown to users.

pub(crate) use atoll_model::clock::now as wall_clock;
