//! The ports of leaderless tables: to the copies in this process ([`LeaderlessStore`]), and what a session and the views see of them.
//!
//! Transactions write such copies through [`crate::site`] like any other.

use crate::site::Replica;
use atoll_macros::dyn_async;
use atoll_model::leaderless::{Asked, Clock, Forget, Head, Loss, Piece, RequestRecord, Standing};
use atoll_model::{FragmentId, RelationId, Result, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The pieces of a transfer, read as they are asked for.
pub type Pieces = Box<dyn Iterator<Item = Result<Piece>> + Send>;

/// Lost updates, each with the time at which it was noticed.
pub type Losses = Box<dyn Iterator<Item = Result<(Loss, u64)>> + Send>;

/// The copies of leaderless tables at this process's sites. Calls that change one copy must not overlap. All fail with `DataCorrupted`, `Io` or `DiskFull`, as the store does.
#[dyn_async]
#[expect(clippy::missing_errors_doc, reason = "they are the same for all")]
pub trait LeaderlessStore: Send + Sync {
    /// A timestamp since which a copy is unchanged.
    fn unchanged_since(&self, at: &Replica) -> Result<u64>;

    /// How far a copy is, and the timestamp at which that was so.
    fn standing(&self, at: &Replica) -> Result<(Standing, u64)>;

    /// Whether a clock has a commit of this copy's that the copy itself has lost.
    fn has_lost(&self, at: &Replica, theirs: &Clock) -> Result<bool>;

    /// Begins a transfer from a copy. `None`: whoever asks lacks what is forgotten here, and has to begin anew.
    fn send(&self, at: &Replica, asked: &Asked) -> Result<Option<(Head, Pieces)>>;

    /// Takes the next piece of a transfer, durably. Also fails with `SerializationFailure` or `LockTimeout`: then another transfer is to be asked for.
    async fn merge(&self, at: &Replica, asked: &Asked, head: &Head, piece: Piece) -> Result<()>;

    /// Forgets entries of the log and tombstones. `false`: some of the latter are left for another time.
    async fn forget(&self, at: &Replica, forget: &Forget) -> Result<bool>;

    /// Has a copy be void.
    async fn void(&self, at: &Replica) -> Result<()>;

    /// Makes a copy void and empty, to be filled from one with this clock. Writes that only it had become lost updates.
    async fn clear(&self, at: &Replica, source: &Clock) -> Result<()>;

    /// Removes all that a stand-in has.
    async fn discard(&self, at: &Replica) -> Result<()>;

    /// Enters the rows from a split or a merge in a replica's clock, if it has any. `false`: try again later.
    async fn register_base_rows(&self, at: &Replica) -> Result<bool>;

    /// Whether a stale replica has writes of its own to keep, and may do so by catching up from `source`.
    fn can_resume(&self, at: &Replica, source: &Standing) -> Result<bool>;

    /// Trusts a stale replica that has caught up in that way.
    async fn trust(&self, at: &Replica) -> Result<()>;

    /// Begins a transfer of all rows of a replica, even if it is void.
    fn send_stale(&self, at: &Replica) -> Result<(Head, Pieces)>;

    /// Makes a void replica whole with the rows that it has.
    async fn accept_loss(&self, at: &Replica) -> Result<()>;

    /// The next records of a replica's requests after a key, which is empty at first. Returns none at the end.
    fn requests(&self, at: &Replica, after: &[u8]) -> Result<Vec<RequestRecord>>;

    /// Durably gives a replica the requests of a fragment that its own replaces.
    async fn inherit_requests(&self, at: &Replica, records: &[RequestRecord]) -> Result<()>;

    /// How many tombstones a copy has.
    fn tombstones(&self, at: &Replica) -> Result<u64>;

    /// The lost updates of a copy's table that its site knows of.
    fn losses(&self, at: &Replica) -> Result<Losses>;

    /// Removes a site's old records of requests and lost updates, and those of other tables than these. `shared`: for each copy there, the time up to which all others have what it has.
    async fn expire(&self, site: SiteId, tables: &[RelationId], shared: &HashMap<FragmentId, u64>) -> Result<()>;
}

/// How many copies had a write when it was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Achieved {
    /// Copies of the fragment.
    pub natural: u32,
    /// Stand-ins.
    pub hinted: u32,
}

impl fmt::Display for Achieved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "natural={} hinted={}", self.natural, self.hinted)
    }
}

/// What a session has seen of one fragment.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Nothing beyond this.
    pub clock: Clock,
    /// A copy that is known to have it.
    pub at: Option<SiteId>,
}

/// What a session has seen and written of leaderless tables. Its transactions keep it up to date, and use no copy that lacks some of it.
#[derive(Debug, Default)]
pub struct SessionClock(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    seen: BTreeMap<FragmentId, Seen>,
    achieved: Option<Achieved>,
}

impl SessionClock {
    /// Fragments that a text may name.
    const MOST: usize = 1 << 16;

    fn known(&self) -> MutexGuard<'_, Known> {
        // Nothing that is done under the lock leaves it half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What it has seen of a fragment.
    pub fn of(&self, fragment: FragmentId) -> Seen {
        self.known().seen.get(&fragment).cloned().unwrap_or_default()
    }

    /// It has seen more. `at`: a copy that has the clock.
    pub fn saw(&self, fragment: FragmentId, clock: &Clock, at: Option<SiteId>) {
        let mut known = self.known();
        let seen = known.seen.entry(fragment).or_default();
        if at.is_some() && clock.covers(&seen.clock) {
            seen.at = at;
        } else if !seen.clock.covers(clock) {
            seen.at = None;
        }
        seen.clock.join(clock);
    }

    /// It has seen nothing.
    pub fn reset(&self) {
        self.known().seen.clear();
    }

    /// Forgets what need not be demanded of any copy.
    pub fn prune(&self, is_everywhere: impl Fn(FragmentId, &Clock) -> bool) {
        self.known().seen.retain(|fragment, seen| !is_everywhere(*fragment, &seen.clock));
    }

    /// What its last commit that wrote has achieved at the fragment where that was least; `None`: it wrote no leaderless table.
    pub fn achieved(&self) -> Option<Achieved> {
        self.known().achieved
    }

    /// A commit has written.
    pub fn wrote(&self, achieved: Option<Achieved>) {
        self.known().achieved = achieved;
    }

    /// What it has seen: `fragment.site.position.site.position-fragment…`, in hexadecimal numbers.
    pub fn text(&self) -> String {
        let of = |(fragment, seen): (&FragmentId, &Seen)| {
            let positions = seen.clock.iter().map(|(site, position)| format!(".{:x}.{position:x}", site.0));
            positions.fold(format!("{:x}", fragment.0), |text, position| text + &position)
        };
        self.known().seen.iter().map(of).collect::<Vec<_>>().join("-")
    }

    /// What such a text says, if it is one.
    pub fn parse(text: &str) -> Option<Vec<(FragmentId, Clock)>> {
        let of = |part: &str| {
            let numbers: Vec<u64> = part.split('.').map(|n| u64::from_str_radix(n, 16).ok()).collect::<Option<_>>()?;
            let (fragment, positions) =
                numbers.split_first().filter(|(_, rest)| !rest.is_empty() && rest.len() % 2 == 0)?;
            let clock = positions.chunks(2).map(|pair| Some((SiteId(pair[0].try_into().ok()?), pair[1])));
            Some((FragmentId((*fragment).try_into().ok()?), clock.collect::<Option<_>>()?))
        };
        let parts = text.split('-').filter(|_| !text.is_empty());
        parts.map(of).collect::<Option<Vec<_>>>().filter(|all| all.len() <= Self::MOST)
    }
}

/// A copy or a stand-in, for the views.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyInfo {
    /// Its fragment.
    pub fragment: FragmentId,
    /// Its site.
    pub site: SiteId,
    /// How far it is, or was when it was last heard of.
    pub standing: Standing,
    /// `None`: its node does not answer.
    pub counts: Option<CopyCounts>,
}

/// What a copy's own node knows of it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CopyCounts {
    /// Deletions that it has not forgotten.
    pub tombstones: u64,
    /// Rows that transfers have brought since the node started.
    pub received_rows: u64,
    /// Bytes of those transfers.
    pub received_bytes: u64,
}

/// A lost update, for the view.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostUpdate {
    /// What was lost.
    pub loss: Loss,
    /// When that was noticed, in microseconds since 1970.
    pub noticed: u64,
}
