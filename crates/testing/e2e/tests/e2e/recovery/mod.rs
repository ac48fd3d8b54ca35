//! Tests of the defenses against data loss: backups, restores, salvage and VERIFY.

mod backup;
mod failover;
mod restore;
pub(crate) mod salvage;
mod standby;
mod standby_definitions;
mod undo;
mod verify;
