//! The tasks that a driver runs for each member. [`replicate`] starts the others.

pub(crate) mod apply;
mod copied_rows;
mod donor;
pub(crate) mod probe;
pub(crate) mod rebuild;
pub(crate) mod replicate;
pub(crate) mod seal;
pub(crate) mod transfer;
