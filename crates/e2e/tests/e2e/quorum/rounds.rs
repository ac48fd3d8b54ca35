//! Randomized rounds in which one member at a time is killed, paused or partitioned while clients work.
//!
//! Writes must continue in every round. Afterwards, no acknowledged write may be lost or duplicated, no rejected write
//! may be present, no read may have been stale or torn, and all members must be identical.
//!
//! `ATOLL_QUORUM_ROUNDS` sets the number of rounds. By default each fault occurs once. `ATOLL_QUORUM_SEED` reproduces
//! the random choices, but not the timing.

use super::{NOTHING, UNWELL, findings_at_all_sites, until};
use atoll_e2e::asking::{connect, rows, run};
use atoll_e2e::bank::{self, Teller};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::{Host, Member};
use atoll_e2e::network::Network;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Accountant, Inserter, Load, Registers, Worker};
use std::io;
use std::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

const MEMBERS: usize = 3;
const TELLERS: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Stop,
    Cut,
    /// Individual connections to the member are closed repeatedly.
    Connections,
    KillAtoll,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Leader,
    Follower,
}

/// A deployment of three members, numbered from 0, into which faults can be injected.
trait Stage: Sync {
    /// Returns the members' site names.
    fn members(&self) -> [&'static str; MEMBERS];
    fn faults(&self) -> Vec<(Fault, Victim)>;
    /// Opens a connection that depends on no member other than `member`.
    fn connect(&self, member: usize) -> Result<Client, Error>;
    fn strike(&self, fault: Fault, member: usize, rng: &mut Rng) -> io::Result<()>;
    fn heal(&self, fault: Fault, member: usize) -> io::Result<()>;
}

fn at_both(faults: &[Fault]) -> Vec<(Fault, Victim)> {
    faults.iter().flat_map(|fault| [(*fault, Victim::Leader), (*fault, Victim::Follower)]).collect()
}

fn shared<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().expect("lock should not be poisoned")
}

fn exclusive<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().expect("lock should not be poisoned")
}

/// One Atoll server whose members are three external database servers.
struct Servers {
    atoll: RwLock<Atoll>,
    hosts: Mutex<Vec<Host>>,
    members: Vec<Member>,
}

impl Servers {
    fn start(host: fn() -> Host) -> Self {
        let starting = [(); MEMBERS].map(|()| std::thread::spawn(host));
        let atoll = Atoll::start();
        let hosts = Vec::from(starting.map(|thread| thread.join().expect("server should start")));
        let members: Vec<Member> = hosts.iter().map(Host::member).collect();
        for (n, (host, member)) in (1..).zip(hosts.iter().zip(&members)) {
            run(&mut connect(&atoll), &host.create_site(&format!("m{n}"), member));
        }
        Servers { atoll: RwLock::new(atoll), hosts: Mutex::new(hosts), members }
    }
}

impl Stage for Servers {
    fn members(&self) -> [&'static str; MEMBERS] {
        ["m1", "m2", "m3"]
    }

    fn faults(&self) -> Vec<(Fault, Victim)> {
        let more = [(Fault::Connections, Victim::Leader), (Fault::KillAtoll, Victim::Leader)];
        [&at_both(&[Fault::Kill, Fault::Stop, Fault::Cut])[..], &more].concat()
    }

    fn connect(&self, _: usize) -> Result<Client, Error> {
        shared(&self.atoll).connect()
    }

    fn strike(&self, fault: Fault, member: usize, rng: &mut Rng) -> io::Result<()> {
        let (host, way) =
            (&mut self.hosts.lock().expect("mutex should not be poisoned")[member], &self.members[member].way);
        match fault {
            Fault::Kill => {
                host.kill()?;
                // Stop forwarding, because another process may now take the port.
                way.break_now();
            }
            Fault::Stop => host.signal("-STOP")?,
            Fault::Cut => way.silence(true),
            Fault::Connections => {
                for _ in 0..30 {
                    // Break at the critical points, between writing a log entry and applying it.
                    let words = *rng.pick(&["COMMIT", "PREPARE", "INSERT"]);
                    way.end_one_at(words, rng.chance(50));
                    if rng.chance(50) {
                        way.end_any(rng);
                    }
                    std::thread::sleep(Duration::from_millis(40));
                }
                way.spare();
            }
            Fault::KillAtoll => {
                let mut atoll = exclusive(&self.atoll);
                atoll.kill();
                atoll.restart()?;
            }
        }
        Ok(())
    }

    fn heal(&self, fault: Fault, member: usize) -> io::Result<()> {
        let (host, way) =
            (&mut self.hosts.lock().expect("mutex should not be poisoned")[member], &self.members[member].way);
        match fault {
            Fault::Kill => {
                host.start_again()?;
                way.lead_to(host.address());
            }
            Fault::Stop => host.signal("-CONT")?,
            Fault::Cut => way.silence(false),
            Fault::Connections | Fault::KillAtoll => {}
        }
        Ok(())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // Resume the servers, because the children of a paused PostgreSQL would outlive it.
        for host in self.hosts.get_mut().into_iter().flatten() {
            let _ = host.signal("-CONT");
        }
    }
}

/// Three cluster nodes whose embedded sites are the members.
struct Nodes {
    cluster: RwLock<Cluster>,
    are_apart: bool,
}

impl Nodes {
    fn start() -> Self {
        let (cluster, are_apart) = match Network::new() {
            Ok(network) => (Cluster::start_apart(MEMBERS, network), true),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                println!("SKIPPED: partitions, permission denied to create network namespaces ({error}); run as root");
                (Cluster::start(MEMBERS), false)
            }
            Err(error) => panic!("could not create the test network: {error}"),
        };
        Nodes { cluster: RwLock::new(cluster), are_apart }
    }

    /// Applies an action to every link to and from a node.
    fn ways(&self, id: usize, does: fn(&Network, usize, usize) -> io::Result<()>) -> io::Result<()> {
        let mut ways = (1..=MEMBERS).filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]);
        ways.try_for_each(|(from, to)| does(shared(&self.cluster).network(), from, to))
    }
}

impl Stage for Nodes {
    fn members(&self) -> [&'static str; MEMBERS] {
        ["main", "node2", "node3"]
    }

    fn faults(&self) -> Vec<(Fault, Victim)> {
        at_both(if self.are_apart { &[Fault::Kill, Fault::Stop, Fault::Cut] } else { &[Fault::Kill, Fault::Stop] })
    }

    fn connect(&self, member: usize) -> Result<Client, Error> {
        shared(&self.cluster).node(member % MEMBERS + 1).connect()
    }

    fn strike(&self, fault: Fault, member: usize, _: &mut Rng) -> io::Result<()> {
        match fault {
            Fault::Stop => shared(&self.cluster).signal(member + 1, "-STOP")?,
            Fault::Cut => self.ways(member + 1, Network::cut)?,
            _ => exclusive(&self.cluster).kill(member + 1),
        }
        Ok(())
    }

    fn heal(&self, fault: Fault, member: usize) -> io::Result<()> {
        match fault {
            Fault::Stop => shared(&self.cluster).signal(member + 1, "-CONT"),
            Fault::Cut => self.ways(member + 1, Network::heal),
            _ => exclusive(&self.cluster).launch(member + 1),
        }
    }
}

#[test]
fn of_mariadb_servers() {
    rounds(&Servers::start(Host::mariadb));
}

#[test]
fn of_postgresql_servers() {
    rounds(&Servers::start(Host::postgresql));
}

#[test]
fn of_nodes() {
    rounds(&Nodes::start());
}

fn variable<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

fn rounds(stage: &dyn Stage) {
    let seed = variable("ATOLL_QUORUM_SEED").unwrap_or_else(Rng::fresh_seed);
    let count = variable("ATOLL_QUORUM_ROUNDS").unwrap_or(stage.faults().len());
    println!("ATOLL_QUORUM_SEED={seed}");
    let mut client = stage.connect(0).expect("should connect");
    set_up(&mut client, stage.members());
    let registers = Registers::create(&mut client, "s1", count);
    let caller = |n| registers.client(n, seed);
    let mut callers = [caller(1), caller(2), caller(3), caller(4).at_followers(), caller(5).at_followers()];
    let mut inserters = Inserter::create(&mut client, "s1");
    let mut tellers = [Teller::new(0, seed), Teller::new(1, seed), Teller::new(2, seed).serializable()];
    let mut accountant = Accountant::default();

    let mut workers: Vec<&mut dyn Worker> = vec![];
    workers.extend(callers.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.extend(inserters.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.extend(tellers.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.push(&mut accountant);
    let mut wrong = Load::during(workers, &|at| stage.connect(at), |load| {
        let (mut rng, mut deck) = (Rng::new(seed), vec![]);
        for n in 0..count {
            if deck.is_empty() {
                deck = stage.faults();
            }
            let (fault, victim) = deck.swap_remove(rng.below(deck.len()));
            // After each fault has run to completion once, some faults end while the group is still reacting to them.
            let is_brief = n >= stage.faults().len() && rng.chance(30);
            round(stage, fault, victim, is_brief, &mut rng).unwrap_or_else(|e| panic!("{fault:?}: {e}"));
            load.goes_on();
            registers.turn();
        }
    });

    until(NOTHING, || ask(stage, 0, "SELECT site, transaction_name, problem FROM atoll.in_doubt"));
    until(NOTHING, || ask(stage, 0, UNWELL));
    let mut client = stage.connect(0).expect("should connect");
    wrong.extend(registers.audit(&mut client, &callers));
    wrong.extend(Inserter::audit(&mut client, &inserters));
    wrong.extend(bank::audit(&mut client, &tellers).expect("bank audit should run"));
    wrong.extend(accountant.torn);
    wrong.extend(findings_at_all_sites(&mut client));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Distributes the bank over two groups with different leaders and one ordinary site.
fn set_up(client: &mut Client, [a, b, c]: [&str; MEMBERS]) {
    run(client, &format!("CREATE SITE s1 ENGINE quorum OPTIONS (members '{a}, {b}, {c}')"));
    run(client, &format!("CREATE SITE s2 ENGINE quorum OPTIONS (members '{b}, {c}, {a}', election 'bully')"));
    run(client, "CREATE SITE s3 ENGINE embedded");
    for sql in bank::setup(true, TELLERS).iter().filter(|sql| !sql.starts_with("CREATE SITE")) {
        // Groups that share members cannot both store a replica of the same fragment.
        run(client, &sql.replace("'s1, s2, s3', replication", "'s2, s3', replication"));
    }
    for site in ["s1", "s2"] {
        run(client, &format!("CREATE TABLE probe_{site} (n int) TABLESPACE {site}"));
    }
    until(NOTHING, || rows(client, UNWELL));
}

/// Runs `sql` through `member` and returns its rows, or the error message as the only row.
fn ask(stage: &dyn Stage, member: usize, sql: &str) -> Vec<String> {
    let shown = |row: Vec<Option<String>>| row.into_iter().flatten().collect::<Vec<_>>().join(",");
    match stage.connect(member).and_then(|mut client| client.query(sql)) {
        Ok(reply) => reply.rows.into_iter().map(shown).collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn round(stage: &dyn Stage, fault: Fault, victim: Victim, is_brief: bool, rng: &mut Rng) -> io::Result<()> {
    let mut leader = None;
    until(true, || {
        let name = ask(stage, 0, "SELECT leader FROM atoll.groups WHERE name = 's1'");
        leader = stage.members().iter().position(|member| name == [*member]);
        leader.is_some()
    });
    let distance = if victim == Victim::Leader { 0 } else { 1 + rng.below(MEMBERS - 1) };
    let member = (leader.expect("polling should have found a leader") + distance) % MEMBERS;
    let witness = (member + 1) % MEMBERS;
    println!("{fault:?} of {} ({victim:?}){}", stage.members()[member], if is_brief { ", briefly" } else { "" });

    stage.strike(fault, member, rng)?;
    let struck = Instant::now();
    if !is_brief {
        for site in ["s1", "s2"] {
            until(NOTHING, || ask(stage, witness, &format!("INSERT INTO probe_{site} VALUES (1)")));
        }
        println!("  both groups accept writes after {:.2?}", struck.elapsed());
    }
    std::thread::sleep(Duration::from_millis(rng.bits() % if is_brief { 1200 } else { 400 }));
    stage.heal(fault, member)?;
    let healed = Instant::now();
    until(NOTHING, || {
        let away = "SELECT role, group_name, member, problem FROM atoll.group_members WHERE role NOT IN ('leader', 'follower')";
        let away = ask(stage, witness, away);
        // A rebuild would repair, and therefore hide, a log entry that was applied twice or not at all.
        assert!(
            !away.iter().any(|row| row.starts_with("rebuilding")),
            "members should catch up from the log without a rebuild: {away:?}"
        );
        away
    });
    println!("  all members rejoined after {:.2?}", healed.elapsed());
    Ok(())
}
