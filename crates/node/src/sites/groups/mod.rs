//! Replica groups. A replica group is a site whose rows are stored on several other sites, its *members*, which stay
//! consistent through a replicated log.
//!
//! Transactions run on one member, the *leader*, and only the leader holds locks. A commit has three steps:
//!
//! 1. Its log entry is written to a quorum of the members.
//! 2. The transaction's own branch commits on the leader, which applies the entry there.
//! 3. The other members apply the entry later.
//!
//! The *driver* orders the log and elects the leader. It runs on the group's *host* and outlives any one leader. When a
//! leader fails but the host does not, the log therefore continues, and the driver still has its contents.
//!
//! The modules are:
//!
//! - `site`, `branch`: the `Site` and `Branch` implementations for a group.
//! - `supervise`: starts a driver, and restarts it if the group's definition changes or the driver fails.
//! - `setup`, `supervised`: what a driver starts with, and the state that outlives it.
//! - `roster`, `roster_store`, `reconfigure`: the list of members, and changes to it.
//! - `record`: what a transaction has done, which is logged in parts if it is large.
//! - `driver`: state shared by the driver's tasks, namely [`atoll_protocol::group`], batches and member status.
//! - `replicate`, `probe`, `apply`, `rebuild`: per-member tasks for log replication, health checks, applying entries,
//!   and rebuilding the member.
//! - `election`, `leader`, `commit`: leader election, the state of the current leader, and commits on the leader.
//! - `member_handle`, `staged`: the leader's open branches, and the transactions that wait for their commit.
//! - `clock`, `reads`: commit timestamps, and the reads that wait for commits in progress.
//! - `votes`, `inquiry`, `resolver`, `outcome_log`: parallel commits and their recovery.
//! - `completion`: work that outlives its caller.
//! - `entry`, `replay`, `footprint`: the log entry format, replay of entries as row writes, and conflict detection
//!   between entries.
//! - `member`, `log_store`, `log_reader`: a member's connections, the interface to its log, and reads of the log.
//! - `node_log`, `physical`: the log of embedded members, whose entries are encoded keys and values.
//! - `serializable`, `write_time`: what commits on the node log need on a remote leader, and if they are large.
//! - `store`, `log_table`: the log of external databases, which is a table.
//! - `switch`: moves the embedded groups of earlier releases from the table to the node log.
//! - `epochs`, `rollback`, `seal`, `definitions`: detect that a member or the catalog was restored from a backup.
//! - `repair`: accepting data loss, rebuilding a member, and the check before a damaged node discards its members.
//! - `reopen`, `salvage`: continue from a single member, or read its rows offline, after the quorum was lost.
//! - `decisions`: the commit decisions of earlier releases, and of dropped groups.
//! - `drain`, `writer_pause`, `handover`: planned changes of leader or host, which let open transactions finish.
//! - `follower`: this node's member, for reads that avoid the leader.
//! - `row_limit`: rejects rows that a member could not store.
//! - `validate`, `check`, `digests`, `status`: checks on DDL, comparison of members, and data for the system views.
//!
//! Invariants:
//!
//! - No member exposes uncommitted data. Test: `group_of_nodes_survives_faults`.
//! - The leader exposes every commit that was acknowledged to a client. Test: `group_of_nodes_survives_faults`.
//! - Each entry is applied exactly once on each member. Test: `survives_crash_at_any_step_with_embedded_members`.
//! - If two entries conflict, the transaction of the later entry saw the changes of the earlier one.
//!   Test: `no_lost_update_when_connection_loses_its_locks`.

mod apply;
mod branch;
mod check;
mod clock;
mod commit;
mod completion;
pub(crate) mod decisions;
mod definitions;
mod digests;
mod drain;
mod driver;
mod driver_state;
mod election;
mod entry;
mod epochs;
mod errors;
mod follower;
mod footprint;
mod handover;
mod held;
mod inquiry;
mod leader;
mod log_reader;
mod log_store;
mod log_table;
mod member;
mod member_handle;
mod node_log;
mod outcome_log;
mod physical;
mod probe;
mod reads;
mod rebuild;
mod reconfigure;
mod record;
mod reopen;
mod repair;
mod replay;
mod replicate;
mod resolver;
mod rollback;
mod roster;
mod roster_store;
mod row_limit;
mod salvage;
mod seal;
mod serializable;
mod setup;
mod site;
mod staged;
mod status;
mod store;
mod supervise;
mod supervised;
mod switch;
mod validate;
mod votes;
mod write_time;
mod writer_pause;

pub(crate) use check::is_uncompared;
pub(crate) use completion::run_to_completion;
pub(crate) use digests::member_digests;
pub(crate) use election::cannot_lead;
pub(crate) use errors::{is_group_outage, is_leader_change, unavailable, unknown_outcome};
pub(crate) use follower::LocalMember;
pub(crate) use handover::{Handover, Leadership, Postponed, Urgency};
pub(crate) use inquiry::{Inquiry, request_status};
pub(crate) use member::MemberSites;
pub(crate) use reopen::reopen;
pub(crate) use repair::{accept_loss, commit_without, rebuild_member};
pub(crate) use roster::Roster;
pub(crate) use salvage::{FragmentImage, LoggedVotes, MemberImage};
pub(crate) use setup::DriverContext;
pub(crate) use site::{GroupSite, not_hosted};
pub(crate) use status::unavailable_info as unavailable_group;
pub(crate) use store::log_fragment;
pub(crate) use validate::GroupDraft;
pub(crate) use write_time::WriteTime;
pub(crate) use writer_pause::WriterPause;
