//! The keys and the format version of a change log's records at the home site.

use atoll_model::RelationId;

pub(super) const FORMAT: u32 = 1;

pub(super) const PREFIX: &str = "change_log/";

pub(super) fn key(log: RelationId, name: impl std::fmt::Display) -> Vec<u8> {
    format!("{PREFIX}{log}/{name}").into_bytes()
}
