//! The ways in which the clients of one run use transactions. Those that it draws keep all guarantees of their
//! isolation level.

use std::time::Duration;

use atoll_query::row::RouteKind;
use atoll_sim::Rng;

use crate::cluster::simulation::search::draw::{millis_between, one_of, scaled_between, subset};

/// The settings that send a statement along another path, with the thousandths of the runs that use them.
const SETTINGS: [(&str, usize); 9] = [
    ("atoll.relay = on", 250),
    ("atoll.relay = off", 250),
    ("atoll.read_consistency = follower", 350),
    ("atoll.local_reads = on", 350),
    ("atoll.local_reads = off", 250),
    // The batch executor needs ten times as long for a small query.
    ("atoll.small_plans = off", 80),
    ("atoll.distribute = on", 250),
    ("atoll.executor = rows", 250),
    ("lock_timeout = 20", 250),
];

/// The setting with which a crash can undo a commit.
pub(super) const ASYNCHRONOUS_COMMITS: &str = "synchronous_commit = off";

/// The thousandths of the runs in which some sessions disable about half of the routes.
const DISABLES_ROUTES_SHARE: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl Isolation {
    pub fn name(self) -> &'static str {
        match self {
            Isolation::ReadCommitted => "read committed",
            Isolation::RepeatableRead => "repeatable read",
            Isolation::Serializable => "serializable",
        }
    }
}

/// The source of a read-only transaction's snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) enum SnapshotSource {
    Present,
    Past,
    /// `atoll.max_staleness`.
    Recent,
    /// The transaction imports a snapshot if another has exported one, and otherwise exports its own.
    Shared,
}

/// All shares are in thousandths.
#[derive(Debug)]
pub(super) struct Habits {
    pub levels: Vec<Isolation>,
    pub snapshot_sources: Vec<SnapshotSource>,
    /// The share of the transaction blocks that end with PREPARE TRANSACTION.
    pub prepared_share: usize,
    /// The share of the transaction blocks that end with ROLLBACK.
    pub rollback_share: usize,
    /// The settings of which each session has about half.
    pub settings: Vec<String>,
    /// The share of the sessions with a short `statement_timeout`, which cancels a statement at any of its waits.
    timeout_share: usize,
    /// The shares of the statements in a block before which the client pauses.
    short_pause_share: usize,
    long_pause_share: usize,
}

impl Habits {
    pub fn draw(rng: &mut Rng) -> Habits {
        let levels = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
        let drawn = SETTINGS.into_iter().filter(|(_, share)| rng.chance(*share));
        let mut settings: Vec<String> = drawn.map(|(setting, _)| setting.to_owned()).collect();
        if rng.chance(DISABLES_ROUTES_SHARE) {
            let routes: Vec<&str> = RouteKind::optional().map(RouteKind::name).collect();
            settings.push(format!("atoll.disabled_routes = '{}'", subset(rng, &routes).join(", ")));
        }
        let sources = [SnapshotSource::Present, SnapshotSource::Past, SnapshotSource::Recent, SnapshotSource::Shared];
        Habits {
            levels: if rng.chance(500) { vec![one_of(rng, &levels)] } else { subset(rng, &levels) },
            snapshot_sources: subset(rng, &sources),
            prepared_share: one_of(rng, &[0, 0, 100, 500]),
            rollback_share: one_of(rng, &[0, 50, 150]),
            settings,
            timeout_share: one_of(rng, &[0, 0, 150]),
            short_pause_share: one_of(rng, &[0, 400, 900]),
            long_pause_share: one_of(rng, &[0, 30, 100]),
        }
    }

    /// Returns the statements that give a new session its settings.
    pub fn draw_settings(&self, rng: &mut Rng) -> String {
        let isolation = one_of(rng, &self.levels);
        let mut statements = vec![format!("SET default_transaction_isolation = '{}'", isolation.name())];
        statements.extend(self.settings.iter().filter(|_| rng.chance(500)).map(|setting| format!("SET {setting}")));
        if rng.chance(self.timeout_share) {
            statements.push(format!("SET statement_timeout = {}", scaled_between(rng, 1, 50)));
        }
        statements.join("; ")
    }

    /// Returns the isolation level that the statements of [`Habits::draw_settings`] have set.
    pub fn isolation_in(&self, settings: &str) -> Isolation {
        *self.levels.iter().find(|level| settings.contains(level.name())).expect("the settings name a level")
    }

    /// Returns the time for which a client in a transaction block is idle. Computing takes no virtual time, so without
    /// short pauses few transactions would overlap. A long pause lets a fault or a move intervene.
    pub fn draw_pause(&self, rng: &mut Rng) -> Option<Duration> {
        if rng.chance(self.long_pause_share) {
            return Some(millis_between(rng, 50, 5000));
        }
        rng.chance(self.short_pause_share).then(|| millis_between(rng, 1, 20))
    }
}
