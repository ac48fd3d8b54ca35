//! A node with a damaged store heals itself: it *resets*, which means that it discards the damaged data and lets its
//! cluster rebuild it. [`atoll_protocol::reset`] decides when.
//!
//! 1. `running`: the node notices damage, and keeps serving until the cluster could do without it. It then records that
//!    it is leaving, shuts down and executes itself again. Only that ends every use of the store.
//! 2. `stopped`: before the new process opens the store, it asks for the final permission. A store that does not open
//!    enters here.
//! 3. `directory`: if the damage is confined to the trees of sites, the members of replica groups that it may have hit
//!    become blank, or at worst those sites are emptied. The node keeps everything else. Otherwise the store moves to a
//!    subdirectory, and the node opens an empty one, as after the loss of a disk. The file with its identity stays, and
//!    tells it which cluster to rejoin.
//! 4. `running`: once its replicas are rebuilt, the node deletes any old store.
//!
//! Invariant: data is discarded only by a process that has not used the store, with a permission given to that process.
//!
//! # Until the reset
//!
//! | Reader of a damaged file | What happens |
//! |---|---|
//! | The leader of a group | It is deposed if an intact voter exists. The node also declines groups |
//! | A new driver | It reads the adopted batches from another member. It seals a member on a damaged node last |
//! | A compaction, or reclaiming the node log | The store records it. After a compaction it also rejects writes |
//! | A follower read | It goes to the leader |
//! | A task of a distributed query | The guard of its view reports the error to the branch that shared the view |
//! | A rebuild | The next donor is tried. Without one the request fails, so the log is still trimmed |
//! | A write-all table | The replicas become stale if others can stand in. They do not catch up before the reset |
//! | A backfill | Its source becomes stale in the same way, and the next replica becomes the source |
//! | A leaderless table | Other replicas are preferred. One that cannot merge a write counts as down until it has it |
//! | Raft | The node's replica stops, and the others elect a new leader and coordinator |

mod directory;
mod examiner;
mod running;
mod stopped;

pub(super) use directory::DataDirectory;
pub(super) use running::{Healer, keep_identity};
pub(crate) use stopped::{OpenOptions, explain_failed_start, open_store};
