//! Replica groups. A replica group is a site whose rows are stored on several other sites, its *members*, which stay
//! consistent through a replicated log. A group of n members tolerates t failures. [`atoll_protocol::group`] decides
//! what is in the log, without I/O. This module performs its requests, and runs transactions on top of the log.
//!
//! # Roles
//!
//! - The *members* store the log and the rows. They never contact each other.
//! - The *driver* orders the log and sends it to the members ([`replication`]). It runs on one node, the group's
//!   [`host`], where [`GroupSite`] receives the group's requests.
//! - The *leader* is the member on which [`transactions`] run. Only the leader holds locks. The other members are
//!   *followers*.
//!
//! Raft gives the last two roles to one server. Here they are separate, because a member may be a stock database
//! server that runs no Atoll code. An [`external`] member keeps the [`log`] in a table, and the driver replays row
//! images on it. An [`embedded`] member keeps it in its node log, and applies encoded keys and values itself.
//! Earlier releases used the table for both, so their embedded groups go through an [`upgrade`] before they serve.
//!
//! # A commit
//!
//! A transaction reads, locks and writes in an ordinary branch on the leader. Its commit has these steps:
//!
//! 1. The branch writes a *commit marker*, which identifies the transaction's log entry.
//! 2. The driver puts the entry in a *batch*, with those of concurrent commits, and sends it to all members. The
//!    transaction is committed once t + 1 members have stored the batch.
//! 3. The branch commits on the leader, and the client receives its response. In a cluster, the thread that completes
//!    the quorum starts this step, so the session wakes only once.
//! 4. The followers apply the entry later, in log order.
//!
//! In a cluster, five threads wake in sequence: a follower's event loop and its log thread, the host's event loop, the
//! store's committer, and the session. The session's thread sends the batch, and the log thread its acknowledgement,
//! because they [assist](atoll_ports::task::assist()) the event loops.
//!
//! An entry is logged before any member applies it, so nothing is ever undone. The leader commits branches in any
//! order, and its markers tell which entries it has. A transaction that spans groups logs a prepare entry in each,
//! which is that group's vote ([`atoll_protocol::parallel`]).
//!
//! # A large commit
//!
//! In the node log, a large transaction has two more steps before it gets its timestamp and its entry. Its writes are
//! logged in *parts*, between which the batches of other commits pass. Then the members *build* the commit in the
//! background, so that applying its entry is quick. All groups of a transaction finish both steps before any of them
//! votes (`transactions/builds.rs`).
//!
//! # Epochs and sealing
//!
//! Each driver has an *epoch*, which is greater than those of earlier drivers. A new driver first *seals* the members:
//! each promises to reject older epochs, and reports its log. After n − t seals, the earlier driver cannot reach t + 1
//! members, and some sealed member has every committed batch. The new driver adopts the latest of the sealed logs, and
//! aligns the others with it. Its first batch commits the batches that it has adopted.
//!
//! The *roster* tells a new driver which members to seal. It is stored outside the group, in the node's metadata. It
//! also records how far each member has acknowledged the log, which exposes a member that was restored from a backup.
//!
//! # Failover
//!
//! If the leader fails, its open transactions are rolled back. The driver still knows the log, so no commit is in doubt
//! and no vote is needed. It chooses another member, which applies its missing entries, recreates the prepared branches
//! and starts to serve.
//!
//! If the host fails, the cluster assigns the group to another node, which starts a driver with a new epoch. A commit
//! that was in step 2 then has an unknown outcome: it is committed if the adopted log contains it.
//!
//! # Rebuilds
//!
//! A member that returns receives the batches that it has missed. That is impossible if it is new, has lost data, or
//! needs batches that were trimmed. The driver then *rebuilds* it from a copy of another member, followed by the log
//! since the start of that copy. The member counts toward no quorum until it has caught up. If a quorum is lost for
//! good, only an operator can continue the group ([`maintenance`]).
//!
//! # Reads
//!
//! The leader serves reads without asking the other members. That is safe because two hosts never overlap: a host
//! checks its lease after each read, and a group is reassigned only after a release or the end of that lease. A read at
//! a timestamp first waits for the commits in progress that its snapshot must contain. A [follower](LocalMember) may
//! serve such a read once it has applied every commit up to the timestamp.
//!
//! Invariants:
//!
//! - No member exposes uncommitted data. Test: `group_of_nodes_survives_faults`.
//! - The leader exposes every commit that was acknowledged to a client. Test: `group_of_nodes_survives_faults`.
//! - Each entry is applied exactly once on each member. Test: `survives_crash_at_any_step_with_embedded_members`.
//! - If two entries conflict, the transaction of the later entry saw the changes of the earlier one.
//!   Test: `no_lost_update_when_connection_loses_its_locks`.

mod embedded;
mod errors;
mod external;
mod follower;
mod host;
mod log;
mod maintenance;
mod replication;
mod site;
mod supervise;
mod transactions;
mod upgrade;

pub(crate) use embedded::decisions;
pub(crate) use embedded::write_time::WriteTime;
pub(crate) use errors::{unavailable, unknown_outcome};
pub(crate) use external::store::log_fragment;
pub(crate) use follower::{FollowerReads, LocalMember};
pub(crate) use host::election::cannot_lead;
pub(crate) use host::handover::{Handover, Leadership, Postponed, Urgency};
pub(crate) use log::columns_version::ColumnsVersion;
pub(crate) use maintenance::digests::member_digests;
pub(crate) use maintenance::reopen::reopen;
pub(crate) use maintenance::repair::{accept_loss, cancel_rebuild, commit_without, rebuild_member};
pub(crate) use maintenance::salvage::{FragmentImage, LoggedVotes, MemberImage};
pub(crate) use maintenance::validate::GroupDraft;
pub(crate) use replication::check::{is_member_outage, is_uncompared};
pub(crate) use replication::member::MemberSites;
pub(crate) use replication::roster::Roster;
pub(crate) use replication::setup::DriverContext;
pub(crate) use replication::writer_pause::WriterPause;
pub(crate) use site::{GroupSite, not_hosted};
pub(crate) use transactions::commit::REGIONAL_DECISION_DELAY;
pub(crate) use transactions::inquiry::{Inquiry, request_status};
pub(crate) use transactions::status::unavailable_info as unavailable_group;
