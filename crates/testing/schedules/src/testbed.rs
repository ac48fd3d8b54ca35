//! The servers of a search, and their recovery from what a long search does to them.
//!
//! An overloaded machine can pause a node for long enough to cause a failover, which may end any transaction. The
//! simulator searches those cases. Here, a comparison that fails during such a *disruption* is repeated.

use crate::history::{Layout, Mismatch};
use crate::routes::{self, RouteCounts};
use crate::run::Runner;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Words with which a node logs a disruption.
const DISRUPTIONS: [&str; 5] = [
    "this node was paused",
    "left the term",
    "assigned a replica group",
    "elected a leader",
    "sites of a node are unavailable",
];

/// How long a disruption can affect statements after it has been noticed.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// A comparison that fails in this many further attempts is a failure, even if each has been disrupted.
const MAX_REPETITIONS: usize = 3;

enum Subject {
    Standalone(Box<Atoll>),
    Postgres(Box<PostgreSql>),
    Cluster(Box<Cluster>),
}

impl Subject {
    fn start(layout: Layout) -> Subject {
        match layout {
            Layout::Standalone => Subject::Standalone(Box::new(Atoll::start())),
            Layout::DefaultTables => Subject::Cluster(Box::new(Cluster::start(3))),
            Layout::SpreadTables => Subject::Cluster(Box::new(Cluster::start_spread(3))),
            Layout::Postgres => {
                let settings = ["enable_bitmapscan=off", "random_page_cost=40", "autovacuum=off"];
                Subject::Postgres(Box::new(PostgreSql::start_with(&settings)))
            }
        }
    }

    fn nodes(&self) -> Vec<&dyn Server> {
        match self {
            Subject::Standalone(server) => vec![server.as_ref() as &dyn Server],
            Subject::Postgres(server) => vec![server.as_ref() as &dyn Server],
            Subject::Cluster(cluster) => (1..=cluster.size()).map(|id| cluster.node(id) as &dyn Server).collect(),
        }
    }

    fn http_addresses(&self) -> Vec<SocketAddr> {
        match self {
            Subject::Standalone(server) => vec![server.http_address()],
            Subject::Postgres(_) => Vec::new(),
            Subject::Cluster(cluster) => (1..=cluster.size()).map(|id| cluster.node(id).http_address()).collect(),
        }
    }

    fn count_disruptions(&self) -> usize {
        let Subject::Cluster(cluster) = self else { return 0 };
        let logs: String = (1..=cluster.size()).map(|id| cluster.node(id).log_output()).collect();
        DISRUPTIONS.into_iter().map(|words| logs.matches(words).count()).sum()
    }
}

pub struct Testbed {
    pub runner: Runner,
    /// The number of comparisons that have been repeated because of a disruption.
    pub repetitions: usize,
    layout: Layout,
    subject: Subject,
    _reference: PostgreSql,
    /// The number of disruptions in the logs, when they were last read.
    disruptions: usize,
    disrupted_at: Option<Instant>,
    /// The counters of the subject, when they were last read.
    route_counts: RouteCounts,
}

impl Testbed {
    pub fn start(layout: Layout) -> Testbed {
        // Autovacuum would take table locks, and change the plans at unpredictable times.
        let reference = PostgreSql::start_with(&["deadlock_timeout=1h", "autovacuum=off"]);
        let subject = Subject::start(layout);
        let runner = Runner::new(layout, &reference, &subject.nodes());
        let disruptions = subject.count_disruptions();
        Testbed {
            runner,
            repetitions: 0,
            layout,
            subject,
            _reference: reference,
            disruptions,
            disrupted_at: None,
            route_counts: RouteCounts::new(),
        }
    }

    /// Returns the routes that the subject has taken since the last call.
    pub fn take_route_counts(&mut self) -> RouteCounts {
        let mut counts = routes::read_counts(&self.subject.http_addresses());
        let earlier = std::mem::replace(&mut self.route_counts, counts.clone());
        for (route, count) in &mut counts {
            *count = count.saturating_sub(earlier.get(route).copied().unwrap_or(0));
        }
        counts.retain(|_, count| *count > 0);
        counts
    }

    /// Runs a comparison, and repeats it while a disruption can explain its failure. `name` identifies it in messages.
    pub fn compare<T>(
        &mut self,
        name: &str,
        comparison: impl Fn(&mut Runner) -> T,
        failure_of: fn(&T) -> Option<&Mismatch>,
    ) -> T {
        let mut repetitions = 0;
        loop {
            if self.runner.is_broken() {
                *self = Testbed { repetitions: self.repetitions, ..Testbed::start(self.layout) };
            }
            let was_disrupted = self.is_disrupted();
            let result = comparison(&mut self.runner);
            let Some(mismatch) = failure_of(&result) else { return result };
            self.runner.check_connections();
            let is_disrupted = self.is_disrupted() || was_disrupted;
            if !is_disrupted || mismatch.is_internal_error() || repetitions == MAX_REPETITIONS {
                return result;
            }
            println!("{:?} repeats {name} after a disruption. {}\n{}\n", self.layout, mismatch.kind, mismatch.detail);
            repetitions += 1;
            self.repetitions += 1;
            std::thread::sleep(RECOVERY_TIME);
        }
    }

    /// Returns true if the logs show a new disruption, or have done so recently.
    fn is_disrupted(&mut self) -> bool {
        let disruptions = self.subject.count_disruptions();
        if disruptions != self.disruptions {
            self.disruptions = disruptions;
            self.disrupted_at = Some(Instant::now());
        }
        self.disrupted_at.is_some_and(|time| time.elapsed() < RECOVERY_TIME)
    }
}
