//! Replica groups. A replica group is a site whose rows are stored on several other sites, its *members*, which stay
//! consistent through a replicated log.
//!
//! Transactions run on one member, the *leader*, and only the leader holds locks. A commit has three steps:
//!
//! 1. Its log entry is written to a quorum of the members.
//! 2. The transaction's own branch commits on the leader, which applies the entry there.
//! 3. The other members apply the entry later.
//!
//! The *driver* orders the log and elects the leader. It runs on the cluster coordinator and outlives any one leader.
//! When a leader fails, the log therefore continues, and the driver still has its contents.
//!
//! The modules are:
//!
//! - `site`, `branch`: the `Site` and `Branch` implementations for a group.
//! - `supervise`: starts a driver, and restarts it if the group's definition changes or the driver fails.
//! - `roster`: the list of members.
//! - `driver`: state shared by the driver's tasks, namely [`atoll_protocol::group`], batches and member status.
//! - `replicate`, `probe`, `apply`, `rebuild`: per-member tasks for log replication, health checks, applying entries,
//!   and rebuilding the member.
//! - `election`, `leader`, `commit`: leader election, the state of the current leader, and commits on the leader.
//! - `entry`, `replay`, `footprint`: the log entry format, replay of entries as row writes, and conflict detection
//!   between entries.
//! - `member`, `store`: a member's connections, and the table that stores its log.
//! - `epochs`, `rollback`, `definitions`: detect that a member or the catalog was restored from a backup.
//! - `repair`: manual repair, by accepting data loss or rebuilding a member.
//! - `reopen`, `salvage`: continue from a single member, or read its rows offline, after the quorum was lost.
//! - `row_limit`: rejects rows that a member could not store.
//! - `validate`, `check`, `status`: checks on DDL, comparison of members, and data for the system views.
//!
//! Invariants:
//!
//! - No member exposes uncommitted data.
//! - The leader exposes every commit that was acknowledged to a client.
//! - Each entry is applied exactly once on each member.
//! - If two entries conflict, the transaction of the later entry saw the changes of the earlier one.

mod apply;
mod branch;
mod check;
mod commit;
mod definitions;
mod driver;
mod election;
mod entry;
mod epochs;

mod footprint;
mod leader;
mod member;
mod validate;

mod probe;
mod rebuild;
mod reopen;
mod repair;
mod replay;
mod replicate;
mod rollback;
mod roster;
mod row_limit;
mod salvage;
mod site;
mod status;
mod store;
mod supervise;

pub(crate) use check::is_uncompared;
pub(crate) use member::MemberSites;
pub(crate) use reopen::reopen;
pub(crate) use repair::{accept_loss, rebuild_member};
pub(crate) use roster::Roster;
pub(crate) use salvage::{FragmentImage, MemberImage};
pub(crate) use site::GroupSite;
pub(crate) use status::unavailable_info as unavailable_group;
pub(crate) use store::log_fragment;
pub(crate) use supervise::DriverContext;
pub(crate) use validate::GroupDraft;
