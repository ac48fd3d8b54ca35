//! Tests for the guarantees of replica groups that `docs/concepts/quorum.md` describes.
//!
//! Except in [`rounds`], the members are databases on one server, and a member is taken down by breaking the connection
//! to it. `ATOLL_QUORUM=word` runs only the cases whose names contain `word`.

mod members;
mod rejections;
mod restores;
mod rounds;
mod survivor;
mod tables;

use atoll_e2e::cluster::CLUSTER_TIMEOUT;
use atoll_e2e::members::{Host, Member};
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Inserter, Worker, Workload};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// Polls until the result equals `expected`, and panics on timeout.
#[track_caller]
fn poll_until_eq<T: PartialEq<E> + Debug, E: Debug>(expected: E, mut poll: impl FnMut() -> T) {
    let started = Instant::now();
    loop {
        let actual = poll();
        if actual == expected {
            return;
        }
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "expected {expected:?}, got {actual:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

const NO_ROWS: [&str; 0] = [];

/// A query for the members that are neither leader nor follower, are lagging, or report a problem.
const UNHEALTHY_MEMBERS_SQL: &str = "SELECT group_name, member, role, lag, problem FROM atoll.group_members \
                      WHERE role NOT IN ('leader', 'follower') OR lag > 0 OR problem IS NOT NULL";

/// Runs VERIFY ALL and returns the problems that it reports.
fn findings(client: &mut Client) -> Vec<String> {
    // Some cases have no tables, so the report can be empty.
    rows(client, "VERIFY ALL").into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// Like `findings`, but retries until all sites are available. A member that has rejoined its group may still be
/// considered down as a site.
fn findings_at_all_sites(client: &mut Client) -> Vec<String> {
    let mut problems = vec![];
    poll_until_eq(false, || {
        problems = findings(client);
        problems.iter().any(|row| row.contains(",unavailable,"))
    });
    problems
}

/// A named test case.
type Case = (&'static str, fn(&mut GroupFixture));

/// Runs each case with its own Atoll server and databases. A failing case does not hide the failures of others.
fn run_cases(host: &Host, cases: &[Case]) {
    let name_filter = std::env::var("ATOLL_QUORUM").unwrap_or_default();
    let fails = |(name, case): &&Case| {
        println!("\n== {name}");
        let started = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| case(&mut GroupFixture::start_on(host))));
        println!("{name}: {:.1?}", started.elapsed());
        outcome.is_err()
    };
    let selected = cases.iter().filter(|(name, _)| name.contains(&name_filter));
    let failed: Vec<&str> = selected.filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Runs half of the cases, unless some are selected by name. A test for the other engine gets the other half.
fn run_share_of_cases(host: &Host, cases: &[Case]) {
    let parts = if std::env::var_os("ATOLL_QUORUM").is_some() { 1 } else { 2 };
    run_cases(host, &atoll_e2e::share(cases.iter().copied(), host.by_engine(0, 1), parts));
}

/// An Atoll server whose sites `m1`, `m2`, … are databases on one external server.
struct GroupFixture<'a> {
    host: &'a Host,
    atoll: Atoll,
    client: Client,
    members: Vec<Member>,
}

impl<'a> GroupFixture<'a> {
    /// Starts an Atoll server with three sites.
    fn start_on(host: &'a Host) -> Self {
        let atoll = Atoll::start();
        let mut fixture = GroupFixture { host, client: connect(&atoll), atoll, members: vec![] };
        fixture.ensure_sites(3);
        fixture
    }

    /// Creates sites until there are `count`.
    fn ensure_sites(&mut self, count: usize) {
        for n in self.members.len() + 1..=count {
            let member = self.host.create_member();
            self.run(&self.host.create_site(&format!("m{n}"), &member));
            self.members.push(member);
        }
    }

    /// Creates a group with a timeout long enough that a busy machine does not cause a member to be marked down.
    fn create_group(&mut self, name: &str, options: &str) {
        self.run(&format!("CREATE SITE {name} ENGINE quorum OPTIONS ({options}, patience '5s')"));
    }

    /// Creates the group `g` from the first three sites. `m1` is the first leader, and `m3` is elected if `m1` fails.
    fn create_group_of_three(&mut self) {
        self.create_group("g", "members 'm1, m2, m3', election 'bully'");
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.client, sql);
    }

    fn rows(&mut self, sql: &str) -> Vec<String> {
        rows(&mut self.client, sql)
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    fn error_sqlstate(&mut self, sql: &str) -> String {
        expect_sql_error(&mut self.client, sql).0
    }

    /// Runs a statement directly on member `n`, bypassing Atoll.
    fn query_member(&self, n: usize, sql: &str) -> Vec<String> {
        self.host.query_directly(&self.members[n - 1].database, sql)
    }

    /// Returns the names of the fragment tables on member `n`.
    fn fragments(&self, n: usize) -> Vec<String> {
        self.host.fragment_tables(&self.members[n - 1])
    }

    /// Breaks the connection to member `n` and waits until it is reported as down.
    fn take_down(&mut self, n: usize) {
        self.members[n - 1].forwarder.break_now();
        poll_until_eq(["down"], || {
            self.rows(&format!("SELECT DISTINCT role FROM atoll.group_members WHERE member = 'm{n}'"))
        });
    }

    fn bring_up(&self, n: usize) {
        self.members[n - 1].forwarder.redirect_to(self.host.address());
    }

    /// Waits until member `n` is the leader of `g`.
    #[track_caller]
    fn await_leader(&mut self, n: usize) {
        poll_until_eq([format!("m{n},-")], || self.rows("SELECT leader, problem FROM atoll.groups WHERE name = 'g'"));
    }

    /// Waits until all members have caught up, then verifies that they are identical.
    #[track_caller]
    fn await_convergence(&mut self) {
        poll_until_eq(NO_ROWS, || self.rows(UNHEALTHY_MEMBERS_SQL));
        assert_eq!(findings_at_all_sites(&mut self.client), NO_ROWS);
    }

    /// Runs a scenario while clients write to `entries` and `counter`, which are created on `site`. Afterwards, checks
    /// the tables against the clients' recorded outcomes.
    fn under_load(&mut self, site: &str, scenario: impl FnOnce(&mut Self, &Workload)) {
        let mut inserters = Inserter::create(&mut self.client, site);
        let address = self.atoll.address();
        let workers = inserters.iter_mut().map(|inserter| inserter as &mut dyn Worker).collect();
        let mut violations =
            Workload::run_during(workers, &|_| Client::connect(address, "atoll", "atoll"), |workload| {
                scenario(self, workload)
            });
        violations.extend(Inserter::audit(&mut self.client, &inserters));
        assert_eq!(violations, NO_ROWS);
        self.await_convergence();
    }
}
