//! Size limits of the catalog. The whole catalog is held in memory, and every DDL statement makes a shallow copy of it.

use crate::{Error, ErrorKind, Result};

/// Maximum number of columns in a table, as in PostgreSQL.
pub(crate) const MAX_COLUMNS: usize = 1600;

/// Maximum number of columns in a key, index or foreign key, as in PostgreSQL.
pub(crate) const MAX_KEY_COLUMNS: usize = 32;

/// Maximum number of secondary indexes on a table.
pub(crate) const MAX_INDEXES: usize = 256;

/// Maximum number of CHECK and foreign key constraints on a table.
pub(crate) const MAX_CONSTRAINTS: usize = 1024;

/// Maximum number of fragments in a table.
pub(crate) const MAX_FRAGMENTS: usize = 4096;

/// Maximum number of buckets (fragments) that the rows of a salted key are spread over.
pub(crate) const MAX_BUCKETS: u32 = 64;

/// Maximum number of values in a list fragment.
pub(crate) const MAX_LIST_VALUES: usize = 65_536;

/// Maximum number of tables. The same limit applies separately to views and to sequences.
pub(crate) const MAX_RELATIONS: usize = 65_536;

/// Maximum number of endpoints. Each request is matched against all of them.
pub(crate) const MAX_ENDPOINTS: usize = 4096;

/// Maximum number of consumers. Each runs in its own task.
pub(crate) const MAX_CONSUMERS: usize = 1024;

/// Maximum number of sites.
pub(crate) const MAX_SITES: usize = 1024;

/// Maximum number of roles.
pub(crate) const MAX_ROLES: usize = 65_536;

/// Maximum number of entries in an access control list.
pub(crate) const MAX_ACCESS_ENTRIES: usize = 65_536;

/// Checks that one more object can be added to `count` existing ones without exceeding `limit`.
pub(crate) fn check(description: &str, count: usize, limit: usize) -> Result<()> {
    if count < limit {
        return Ok(());
    }
    Err(Error::new(ErrorKind::ProgramLimit, format!("there can be at most {limit} {description}")))
}
