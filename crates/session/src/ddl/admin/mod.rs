//! Binds the statements that apply to objects of any kind, such as DROP, RENAME and GRANT, and the DDL of databases,
//! roles, extensions, sites and repositories.

pub(super) mod cascade;
pub(super) mod comment;
pub(super) mod database;
pub(super) mod dependents;
pub(super) mod drop;
pub(crate) mod extension;
pub(crate) mod extension_members;
pub(super) mod grant;
pub(super) mod owner;
pub(super) mod rename;
pub(super) mod repository;
pub(super) mod roles;
pub(super) mod site;
