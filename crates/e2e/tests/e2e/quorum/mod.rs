//! Tests for the guarantees of replica groups that `docs/quorum.md` describes.
//!
//! Except in [`rounds`], the members are databases on one server, and a member is taken down by breaking the connection
//! to it. `ATOLL_QUORUM=word` runs only the cases whose names contain `word`.

mod members;
mod refusals;
mod restores;
mod rounds;
mod tables;

use atoll_e2e::asking::{connect, refused, rows, run};
use atoll_e2e::cluster::PATIENCE;
use atoll_e2e::members::{Host, Member};
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::wire::Client;
use atoll_e2e::workload::{Inserter, Load, Worker};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// Polls until the result equals `expected`, and panics on timeout.
#[track_caller]
fn until<T: PartialEq<E> + Debug, E: Debug>(expected: E, mut ask: impl FnMut() -> T) {
    let began = Instant::now();
    loop {
        let found = ask();
        if found == expected {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "expected {expected:?}, got {found:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

const NOTHING: [&str; 0] = [];

/// A query for the members that are neither leader nor follower, are lagging, or report a problem.
const UNWELL: &str = "SELECT group_name, member, role, lag, problem FROM atoll.group_members \
                      WHERE role NOT IN ('leader', 'follower') OR lag > 0 OR problem IS NOT NULL";

/// Runs VERIFY ALL and returns the problems that it reports.
fn findings(client: &mut Client) -> Vec<String> {
    rows(client, "VERIFY ALL").into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// Like `findings`, but retries until all sites are available. A member that has rejoined its group may still be
/// considered down as a site.
fn findings_at_all_sites(client: &mut Client) -> Vec<String> {
    let mut found = vec![];
    until(false, || {
        found = findings(client);
        found.iter().any(|row| row.contains(",unavailable,"))
    });
    found
}

/// A named test case.
type Case = (&'static str, fn(&mut Bed));

/// Runs each case with its own Atoll server and databases. A failing case does not hide the failures of others.
fn each(host: &Host, cases: &[Case]) {
    let word = std::env::var("ATOLL_QUORUM").unwrap_or_default();
    let fails = |(name, case): &&Case| {
        println!("\n== {name}");
        let began = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| case(&mut Bed::at(host))));
        println!("{name}: {:.1?}", began.elapsed());
        outcome.is_err()
    };
    let chosen = cases.iter().filter(|(name, _)| name.contains(&word));
    let failed: Vec<&str> = chosen.filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

/// An Atoll server whose sites `m1`, `m2`, … are databases on one external server.
struct Bed<'a> {
    host: &'a Host,
    atoll: Atoll,
    client: Client,
    members: Vec<Member>,
}

impl<'a> Bed<'a> {
    /// Starts an Atoll server with three sites.
    fn at(host: &'a Host) -> Self {
        let atoll = Atoll::start();
        let mut bed = Bed { host, client: connect(&atoll), atoll, members: vec![] };
        bed.sites(3);
        bed
    }

    /// Creates sites until there are `count`.
    fn sites(&mut self, count: usize) {
        for n in self.members.len() + 1..=count {
            let member = self.host.member();
            self.run(&self.host.create_site(&format!("m{n}"), &member));
            self.members.push(member);
        }
    }

    /// Creates a group with a timeout long enough that a busy machine does not cause a member to be marked down.
    fn group(&mut self, name: &str, options: &str) {
        self.run(&format!("CREATE SITE {name} ENGINE quorum OPTIONS ({options}, patience '5s')"));
    }

    /// Creates the group `g` from the first three sites. `m1` leads first and `m3` is its successor.
    fn three(&mut self) {
        self.group("g", "members 'm1, m2, m3', election 'bully'");
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.client, sql);
    }

    fn rows(&mut self, sql: &str) -> Vec<String> {
        rows(&mut self.client, sql)
    }

    /// Runs a statement that must fail and returns its SQLSTATE.
    fn refused(&mut self, sql: &str) -> String {
        refused(&mut self.client, sql).0
    }

    /// Runs a statement directly on member `n`, bypassing Atoll.
    fn behind(&self, n: usize, sql: &str) -> Vec<String> {
        self.host.ask(&self.members[n - 1].database, sql)
    }

    /// Returns the names of the fragment tables on member `n`.
    fn fragments(&self, n: usize) -> Vec<String> {
        self.host.fragments(&self.members[n - 1])
    }

    /// Breaks the connection to member `n` and waits until it is reported as down.
    fn down(&mut self, n: usize) {
        self.members[n - 1].way.break_now();
        until(["down"], || self.rows(&format!("SELECT DISTINCT role FROM atoll.group_members WHERE member = 'm{n}'")));
    }

    fn up(&self, n: usize) {
        self.members[n - 1].way.lead_to(self.host.address());
    }

    /// Waits until member `n` is the leader of `g`.
    #[track_caller]
    fn leads(&mut self, n: usize) {
        until([format!("m{n},-")], || self.rows("SELECT leader, problem FROM atoll.groups WHERE name = 'g'"));
    }

    /// Waits until all members have caught up, then verifies that they are identical.
    #[track_caller]
    fn settle(&mut self) {
        until(NOTHING, || self.rows(UNWELL));
        assert_eq!(findings_at_all_sites(&mut self.client), NOTHING);
    }

    /// Runs a scenario while clients write to `entries` and `counter`, which are created on `site`. Afterwards, checks
    /// the tables against the clients' recorded outcomes.
    fn under_load(&mut self, site: &str, happens: impl FnOnce(&mut Self, &Load)) {
        let (mut inserters, address) = (Inserter::create(&mut self.client, site), self.atoll.address());
        let workers = inserters.iter_mut().map(|inserter| inserter as &mut dyn Worker).collect();
        let mut wrong =
            Load::during(workers, &|_| Client::connect(address, "atoll", "atoll"), |load| happens(self, load));
        wrong.extend(Inserter::audit(&mut self.client, &inserters));
        assert_eq!(wrong, NOTHING);
        self.settle();
    }
}
