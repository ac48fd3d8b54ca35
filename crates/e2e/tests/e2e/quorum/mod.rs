//! Replica groups, against what `docs/quorum.md` promises.
//!
//! Outside of [`rounds`], members are databases of one server, and one is down when the way to it is broken. `ATOLL_QUORUM=word` runs the cases
//! whose names contain it.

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

/// Asks until the answer is this.
#[track_caller]
fn until<T: PartialEq<E> + Debug, E: Debug>(expected: E, mut ask: impl FnMut() -> T) {
    let began = Instant::now();
    loop {
        let found = ask();
        if found == expected {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{found:?}, not {expected:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

const NOTHING: [&str; 0] = [];

/// The members that do not count, lag, or have a problem.
const UNWELL: &str = "SELECT group_name, member, role, lag, problem FROM atoll.group_members \
                      WHERE role NOT IN ('leader', 'follower') OR lag > 0 OR problem IS NOT NULL";

/// What VERIFY finds.
fn findings(client: &mut Client) -> Vec<String> {
    rows(client, "VERIFY ALL").into_iter().filter(|row| !row.contains(",summary,")).collect()
}

/// The same, once all sites answer: one that is back for its group may still be taken to be down by itself.
fn findings_at_all_sites(client: &mut Client) -> Vec<String> {
    let mut found = vec![];
    until(false, || {
        found = findings(client);
        found.iter().any(|row| row.contains(",unavailable,"))
    });
    found
}

/// A case, with its name.
type Case = (&'static str, fn(&mut Bed));

/// Runs each case with an Atoll and databases of its own. One that fails does not hide the others.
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

/// An Atoll with the sites `m1`, `m2`, … at one server.
struct Bed<'a> {
    host: &'a Host,
    atoll: Atoll,
    client: Client,
    members: Vec<Member>,
}

impl<'a> Bed<'a> {
    /// With three sites.
    fn at(host: &'a Host) -> Self {
        let atoll = Atoll::start();
        let mut bed = Bed { host, client: connect(&atoll), atoll, members: vec![] };
        bed.sites(3);
        bed
    }

    /// Makes sites until there are so many.
    fn sites(&mut self, count: usize) {
        for n in self.members.len() + 1..=count {
            let member = self.host.member();
            self.run(&self.host.create_site(&format!("m{n}"), &member));
            self.members.push(member);
        }
    }

    /// Makes a group that takes no member for lost because the machine is busy.
    fn group(&mut self, name: &str, options: &str) {
        self.run(&format!("CREATE SITE {name} ENGINE quorum OPTIONS ({options}, patience '5s')"));
    }

    /// Makes the group `g` of the first three, in which `m3` follows `m1` as the leader.
    fn three(&mut self) {
        self.group("g", "members 'm1, m2, m3', election 'bully'");
    }

    fn run(&mut self, sql: &str) {
        run(&mut self.client, sql);
    }

    fn rows(&mut self, sql: &str) -> Vec<String> {
        rows(&mut self.client, sql)
    }

    /// The SQLSTATE with which a statement is refused.
    fn refused(&mut self, sql: &str) -> String {
        refused(&mut self.client, sql).0
    }

    /// Runs a statement at a member, behind Atoll's back.
    fn behind(&self, n: usize, sql: &str) -> Vec<String> {
        self.host.ask(&self.members[n - 1].database, sql)
    }

    /// The tables that a member has for fragments.
    fn fragments(&self, n: usize) -> Vec<String> {
        self.host.fragments(&self.members[n - 1])
    }

    /// Takes a member away, and waits until that is known.
    fn down(&mut self, n: usize) {
        self.members[n - 1].way.break_now();
        until(["down"], || self.rows(&format!("SELECT DISTINCT role FROM atoll.group_members WHERE member = 'm{n}'")));
    }

    fn up(&self, n: usize) {
        self.members[n - 1].way.lead_to(self.host.address());
    }

    /// Waits until a member leads `g`.
    #[track_caller]
    fn leads(&mut self, n: usize) {
        until([format!("m{n},-")], || self.rows("SELECT leader, problem FROM atoll.groups WHERE name = 'g'"));
    }

    /// Waits until all members have caught up; then they have to be alike.
    #[track_caller]
    fn settle(&mut self) {
        until(NOTHING, || self.rows(UNWELL));
        assert_eq!(findings_at_all_sites(&mut self.client), NOTHING);
    }

    /// Has clients write `entries` and `counter`, at first at a site, while something happens. What they were told has to hold afterwards.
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
