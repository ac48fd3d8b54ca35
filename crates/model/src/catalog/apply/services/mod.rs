//! The commands for endpoints, topics, consumers, changefeeds and blobs.

pub(super) mod blobs;
pub(super) mod changefeeds;
pub(super) mod endpoints;
pub(super) mod topics;
