//! Endpoints, topics, consumers, changefeeds and blobs.

mod blob;
mod changefeed;
pub(crate) mod endpoint;
mod topic;

pub use blob::{BLOBS_TABLE, Blob};
pub use changefeed::{Changefeed, ChangefeedChange, Changefeeds};
pub use endpoint::*;
pub use topic::*;
