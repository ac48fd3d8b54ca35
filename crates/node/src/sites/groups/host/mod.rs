//! What a group's host does across leaders and drivers. It elects leaders, changes members and hands the group over.

mod definitions;
pub(super) mod drain;
pub(super) mod election;
pub(super) mod handover;
pub(super) mod reconfigure;
mod resolver;
pub(super) mod roster_store;
mod segments;
pub(super) mod supervised;
