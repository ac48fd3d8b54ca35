//! Schema changes that keep the writers of a large table running. A statement passes through three stages:
//!
//! 1. A side transaction *declares* the [hidden parts](atoll_model::Preparation) of the change. From then on, writers
//!    maintain and enforce them.
//! 2. Further side transactions do the *work*: they fill indexes and columns, validate rows, and copy the rows whose keys
//!    change.
//! 3. The statement's own transaction *switches*. It binds the statement again, and replaces the steps that would read
//!    rows with commands that publish the parts.
//!
//! The statement's transaction holds only the table's preparation lock until the switch. Other DDL waits for that lock,
//! and discards the parts that it then finds. The result is visible only at the commit, so the statement is as atomic
//! as any DDL.
//!
//! Invariants:
//! - A side transaction needs no lock that the statement's transaction holds.
//! - Work counts at the switch only if its preparation still exists, and if the statement binds to the same tasks.

mod cleanup;
mod column_fill;
mod column_plan;
pub(crate) mod concurrently;
mod index_build;
mod kept_keys;
mod plan;
mod preparation;
mod reindexing;
mod rekey;
mod rekey_plan;
mod statement;
mod task;

pub(crate) use cleanup::{discard_if_abandoned, discard_leftovers};
pub(super) use reindexing::reindex;
pub(super) use statement::prepare;
