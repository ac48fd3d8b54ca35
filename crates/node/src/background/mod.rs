//! Work that runs outside the transactions of clients: placing, copying, splitting, verifying and deleting data, and
//! coordinating the cluster.

pub(crate) mod allocator;
pub(crate) mod backup;
mod chunking;
pub(crate) mod cluster_coordinator;
pub(crate) mod damaged_node;
pub(crate) mod dropped_indexes;
pub(crate) mod dropped_sites;
pub(crate) mod global_indexes;
pub(crate) mod job_store;
pub(crate) mod purge;
pub(crate) mod replicas;
pub(crate) mod scrub;
pub(crate) mod segment_lists;
mod slices;
pub(crate) mod slots;
pub(crate) mod splits;
pub(crate) mod verify;
