//! The names of the database and of its schema for user tables.

/// Name of the only database.
pub const DATABASE: &str = "atoll";
/// Name of the schema of user tables.
pub const PUBLIC: &str = "public";
