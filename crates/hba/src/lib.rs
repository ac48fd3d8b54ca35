//! Host-based authentication: rules in the format of `pg_hba.conf`, and user name maps in that of `pg_ident.conf`.
//!
//! The crate selects the rule for a login and says which roles a verified name may use. It does no I/O, and checks no
//! credentials.
//!
//! Invariants:
//! - A line that PostgreSQL accepts either has the same meaning here, or is refused with the name of the feature. The
//!   exception is the prefix `group:` in a map.
//! - No error contains a password.

mod lines;
mod lockout;
mod maps;
mod method;
mod names;
mod policy;
mod rule;
#[cfg(test)]
mod tests;

pub use maps::Mapping;
pub use method::{CertificateCheck, Method};
pub use policy::{MAPS_SETTING, Policy, RULES_SETTING};
pub use rule::{Origin, Rule};
