//! Binds the DDL of user-defined types and domains.

mod domain;
pub(super) mod user_type;
