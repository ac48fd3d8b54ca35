//! Replica groups: sites whose rows are at several other sites, their *members*, which agree by a replicated log.
//!
//! Transactions run at one member, the *leader*, and only there are locks. A commit is first an entry of the log, at a
//! quorum of the members; then the transaction's own branch commits at the leader, which is the entry's *effect* there;
//! the other members apply the entry later. The *driver* orders the log and chooses the leader. It runs at the node
//! that leads the term, and outlives leaders: so when one is lost, the log goes on, and what is in it is known.
//!
//! | module | what it does |
//! |---|---|
//! | `site`, `branch` | the port, as every site has it |
//! | `supervise`, `roster` | begins a driver, and another one when the definition changes or the last one cannot go on; who the members are |
//! | `driver` | what the driver's tasks share: [`atoll_protocol::group`], batches, what is known of members |
//! | `replicate`, `probe`, `apply`, `rebuild` | a member's tasks: its log, its signs of life, its rows, a new copy |
//! | `election`, `leader`, `commit` | who leads, what lasts as long as it does, and how transactions end there |
//! | `entry`, `replay`, `footprint` | what is in the log, how it becomes rows, and which entries conflict |
//! | `member`, `store` | a member's connections, and the table in which it keeps its log |
//! | `epochs`, `rollback`, `definitions` | detect that a member or the catalog was restored from a backup |
//! | `repair` | accept a loss of data, rebuild a member |
//! | `row_limit` | rejects rows that a member could not store |
//! | `guards`, `check`, `status` | guards, comparisons of members, and what is shown |
//!
//! Invariants: no member shows what is not committed; a leader shows all that clients were told to be committed; an
//! entry has its effect at each member exactly once; of two entries that conflict, the later one was worked out from
//! the effect of the earlier one.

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
mod guards;
mod leader;
mod member;

mod probe;
mod rebuild;
mod repair;
mod replay;
mod replicate;
mod rollback;
mod roster;
mod row_limit;
mod site;
mod status;
mod store;
mod supervise;

pub(crate) use check::is_uncompared;
pub(crate) use guards::GroupDraft;
pub(crate) use member::MemberSites;
pub(crate) use repair::{accept_loss, rebuild_member};
pub(crate) use roster::Roster;
pub(crate) use site::GroupSite;
pub(crate) use status::unavailable_info as unavailable_group;
pub(crate) use store::log_fragment;
pub(crate) use supervise::Setting;
