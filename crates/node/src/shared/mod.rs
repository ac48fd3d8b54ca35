//! The components that transactions and background tasks share. They reach them through [`context::NodeContext`].

pub(crate) mod catalog;
pub(crate) mod catalog_checks;
pub(crate) mod change_log;
pub(crate) mod commit_order;
pub(crate) mod context;
pub(crate) mod damaged_sites;
pub(crate) mod fence;
pub(crate) mod fragment_versions;
pub(crate) mod home;
pub(crate) mod meter;
pub(crate) mod notifications;
pub(crate) mod orphans;
pub(crate) mod prepared_lookup;
pub(crate) mod private_storage;
pub(crate) mod publish;
pub(crate) mod recent_transactions;
pub(crate) mod sequence_ranges;
pub(crate) mod sequences;
pub(crate) mod serving;
pub(crate) mod spill_space;
pub(crate) mod transaction_status;
mod vector_graphs;
