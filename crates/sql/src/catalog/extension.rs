//! The extensions that CREATE EXTENSION can install.
//!
//! Invariant: each extension has a fixed range of object IDs for its types, functions and operators. They always exist,
//! and installing the extension only makes their names visible.

use std::sync::LazyLock;

use super::TypeId;
use super::tsv::{FIRST_OID, rows};

const OIDS_PER_EXTENSION: u32 = 100;
/// The first object ID that the caller may use for its own functions. Those end before the IDs of `vector`.
const END_OID: u32 = 15_000;
/// The extensions whose IDs follow those of the caller's functions.
const LATER_EXTENSIONS: [&str; 3] = ["vector", "cube", "earthdistance"];

/// An entry of `pg_available_extensions`.
#[derive(Debug, PartialEq, Eq)]
pub struct Extension {
    /// The name.
    pub name: &'static str,
    /// The only version.
    pub version: &'static str,
    /// The comment.
    pub description: &'static str,
}

impl Extension {
    /// Returns the names of the extensions that must be installed first.
    pub fn requires(&self) -> &'static [&'static str] {
        if self.name == "earthdistance" { &["cube"] } else { &[] }
    }
}

/// The extensions whose features every database has. CREATE EXTENSION does nothing for them.
static ALWAYS_INSTALLED: [Extension; 3] = [
    Extension { name: "plpgsql", version: "1.0", description: "PL/pgSQL procedural language" },
    Extension { name: "pg_stat_statements", version: "1.10", description: "statistics of executed statements" },
    Extension { name: "pgaudit", version: "1.7", description: "provides auditing functionality" },
];

/// Returns the extensions that CREATE EXTENSION accepts.
pub fn available_extensions() -> impl Iterator<Item = &'static Extension> {
    extensions().iter().chain(&ALWAYS_INSTALLED)
}

/// Returns true for an extension whose features every database has.
pub fn is_always_installed(name: &str) -> bool {
    ALWAYS_INSTALLED.iter().any(|extension| extension.name == name)
}

/// Returns the extension that the type, function or operator with this object ID belongs to.
pub fn extension_of(oid: u32) -> Option<&'static Extension> {
    if let Some(offset) = oid.checked_sub(TypeId::VECTOR.oid()) {
        return extension_named(LATER_EXTENSIONS.get((offset / OIDS_PER_EXTENSION) as usize)?);
    }
    let index = oid.checked_sub(FIRST_OID).filter(|_| oid < END_OID)? / OIDS_PER_EXTENSION;
    extensions().get(index as usize)
}

/// Returns the extension with the given name.
pub fn extension_named(name: &str) -> Option<&'static Extension> {
    extensions().iter().find(|extension| extension.name == name)
}

/// Returns the extensions, in the order of their object IDs.
pub fn extensions() -> &'static [Extension] {
    static EXTENSIONS: LazyLock<Vec<Extension>> = LazyLock::new(load_extensions);
    &EXTENSIONS
}

fn load_extensions() -> Vec<Extension> {
    rows(include_str!("../../data/extensions.tsv"))
        .chain(rows(include_str!("../../data/vector/extensions.tsv")))
        .chain(rows(include_str!("../../data/cube/extensions.tsv")))
        .map(|[name, version, description]| Extension { name, version, description })
        .chain([Extension { name: "pg_cron", version: "1.6", description: "runs SQL commands on a schedule" }])
        .collect()
}
