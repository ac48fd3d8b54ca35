//! PostgreSQL's view of the catalog: the OIDs and SQL definitions of objects, their privileges, and the functions that
//! need the catalog or the session.
//!
//! Invariant: functions and system tables take their OIDs from [`definitions`] and [`Relations`], so they agree.

pub(crate) mod acl;
pub mod definitions;
mod expressions;
pub mod functions;
pub(crate) mod settings;

/// The version string that clients use for feature detection.
pub const VERSION: &str = "PostgreSQL 15.0 (Atoll)";

/// The system tables, which are not in the catalog.
pub trait Relations: Sync {
    /// Returns the OID of a system table.
    fn system_oid(&self, schema: &str, name: &str) -> Option<u32>;
    /// Returns the schema and the name of the system table with this OID.
    fn system_name(&self, oid: u32) -> Option<(&'static str, &'static str)>;
}
