//! Randomized rounds in which one member at a time is killed, paused or partitioned while clients work.
//!
//! Writes must continue in every round. Afterwards, no acknowledged write may be lost or duplicated, no rejected write
//! may be present, no read may have been stale or torn, and all members must be identical.
//!
//! `ATOLL_QUORUM_ROUNDS` sets the number of rounds. By default each fault occurs once, on the leader or on a follower.
//! `ATOLL_QUORUM_SEED` reproduces the random choices, but not the timing.

use super::{NO_ROWS, UNHEALTHY_MEMBERS_SQL, findings_at_all_sites, poll_until_eq};
use atoll_e2e::bank::{self, Teller};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::{Host, Member};
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::{NAMESPACES, report_missing};
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{BalanceChecker, Inserter, Registers, Worker, Workload};
use std::io;
use std::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

const MEMBERS: usize = 3;
const TELLERS: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Pause,
    Partition,
    /// Individual connections to the member are closed repeatedly.
    DropConnections,
    KillAtoll,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Leader,
    Follower,
}

/// A deployment of three members, numbered from 0, into which faults can be injected.
trait Deployment: Sync {
    /// Returns the members' site names.
    fn members(&self) -> [&'static str; MEMBERS];
    fn faults(&self) -> Vec<(Fault, Victim)>;
    /// Opens a connection that depends on no member other than `member`.
    fn connect(&self, member: usize) -> Result<Client, Error>;
    fn inject(&self, fault: Fault, member: usize, rng: &mut Rng) -> io::Result<()>;
    fn heal(&self, fault: Fault, member: usize) -> io::Result<()>;
}

/// Gives the faults alternating victims, starting with the one that `part` selects. Longer runs have both victims.
fn with_victims(faults: &[Fault], part: usize) -> Vec<(Fault, Victim)> {
    let parts = if std::env::var_os("ATOLL_QUORUM_ROUNDS").is_some() { 1 } else { 2 };
    let pairs = faults.iter().map(|fault| [(*fault, Victim::Leader), (*fault, Victim::Follower)]);
    pairs.enumerate().flat_map(|(n, pair)| atoll_e2e::share(pair, part + n, parts)).collect()
}

fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().expect("lock should not be poisoned")
}

fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().expect("lock should not be poisoned")
}

/// One Atoll server whose members are three external database servers.
struct ExternalServerDeployment {
    atoll: RwLock<Atoll>,
    hosts: Mutex<Vec<Host>>,
    members: Vec<Member>,
}

impl ExternalServerDeployment {
    fn start(host: fn() -> Host) -> Self {
        let startup_threads = [(); MEMBERS].map(|()| std::thread::spawn(host));
        let atoll = Atoll::start();
        let hosts = Vec::from(startup_threads.map(|thread| thread.join().expect("server should start")));
        let members: Vec<Member> = hosts.iter().map(Host::create_member).collect();
        for (n, (host, member)) in (1..).zip(hosts.iter().zip(&members)) {
            run(&mut connect(&atoll), &host.create_site(&format!("m{n}"), member));
        }
        ExternalServerDeployment { atoll: RwLock::new(atoll), hosts: Mutex::new(hosts), members }
    }
}

impl Deployment for ExternalServerDeployment {
    fn members(&self) -> [&'static str; MEMBERS] {
        ["m1", "m2", "m3"]
    }

    fn faults(&self) -> Vec<(Fault, Victim)> {
        let extra_faults = [(Fault::DropConnections, Victim::Leader), (Fault::KillAtoll, Victim::Leader)];
        let part = self.hosts.lock().expect("mutex should not be poisoned")[0].by_engine(0, 1);
        [&with_victims(&[Fault::Kill, Fault::Pause, Fault::Partition], part)[..], &extra_faults].concat()
    }

    fn connect(&self, _: usize) -> Result<Client, Error> {
        read_lock(&self.atoll).connect()
    }

    fn inject(&self, fault: Fault, member: usize, rng: &mut Rng) -> io::Result<()> {
        let host = &mut self.hosts.lock().expect("mutex should not be poisoned")[member];
        let forwarder = &self.members[member].forwarder;
        match fault {
            Fault::Kill => {
                host.kill()?;
                // Stop forwarding, because another process may now take the port.
                forwarder.break_now();
            }
            Fault::Pause => host.signal("-STOP")?,
            Fault::Partition => forwarder.set_partitioned(true),
            Fault::DropConnections => {
                for _ in 0..30 {
                    // Break at the critical points, between writing a log entry and applying it.
                    let pattern = *rng.pick(&["COMMIT", "PREPARE", "INSERT"]);
                    forwarder.close_next_at(pattern, rng.chance(50));
                    if rng.chance(50) {
                        forwarder.close_random_connection(rng);
                    }
                    std::thread::sleep(Duration::from_millis(40));
                }
                forwarder.cancel_close_trigger();
            }
            Fault::KillAtoll => {
                let mut atoll = write_lock(&self.atoll);
                atoll.kill();
                atoll.restart()?;
            }
        }
        Ok(())
    }

    fn heal(&self, fault: Fault, member: usize) -> io::Result<()> {
        let host = &mut self.hosts.lock().expect("mutex should not be poisoned")[member];
        let forwarder = &self.members[member].forwarder;
        match fault {
            Fault::Kill => {
                host.start_again()?;
                forwarder.redirect_to(host.address());
            }
            Fault::Pause => host.signal("-CONT")?,
            Fault::Partition => forwarder.set_partitioned(false),
            Fault::DropConnections | Fault::KillAtoll => {}
        }
        Ok(())
    }
}

impl Drop for ExternalServerDeployment {
    fn drop(&mut self) {
        // Resume the servers, because the children of a paused PostgreSQL would outlive it.
        for host in self.hosts.get_mut().into_iter().flatten() {
            let _ = host.signal("-CONT");
        }
    }
}

/// Three cluster nodes whose embedded sites are the members.
struct ClusterDeployment {
    cluster: RwLock<Cluster>,
    can_partition: bool,
}

impl ClusterDeployment {
    fn start() -> Self {
        let (cluster, can_partition) = match Network::if_permitted() {
            Some(network) => (Cluster::start_in_network(MEMBERS, network, &atoll_e2e::cluster::unreplicated()), true),
            None => {
                report_missing(NAMESPACES);
                (Cluster::start_unreplicated(MEMBERS), false)
            }
        };
        ClusterDeployment { cluster: RwLock::new(cluster), can_partition }
    }

    /// Applies an action to every link to and from a node.
    fn for_each_link(&self, id: usize, action: fn(&Network, usize, usize) -> io::Result<()>) -> io::Result<()> {
        let mut links = (1..=MEMBERS).filter(|other| *other != id).flat_map(|other| [(id, other), (other, id)]);
        links.try_for_each(|(from, to)| action(read_lock(&self.cluster).network(), from, to))
    }
}

impl Deployment for ClusterDeployment {
    fn members(&self) -> [&'static str; MEMBERS] {
        ["main", "node2", "node3"]
    }

    fn faults(&self) -> Vec<(Fault, Victim)> {
        let mut faults = vec![Fault::Kill, Fault::Pause];
        faults.extend(self.can_partition.then_some(Fault::Partition));
        with_victims(&faults, 0)
    }

    fn connect(&self, member: usize) -> Result<Client, Error> {
        read_lock(&self.cluster).node(member % MEMBERS + 1).connect()
    }

    fn inject(&self, fault: Fault, member: usize, _: &mut Rng) -> io::Result<()> {
        match fault {
            Fault::Pause => read_lock(&self.cluster).signal(member + 1, "-STOP")?,
            Fault::Partition => self.for_each_link(member + 1, Network::cut)?,
            _ => write_lock(&self.cluster).kill(member + 1),
        }
        Ok(())
    }

    fn heal(&self, fault: Fault, member: usize) -> io::Result<()> {
        match fault {
            Fault::Pause => read_lock(&self.cluster).signal(member + 1, "-CONT"),
            Fault::Partition => self.for_each_link(member + 1, Network::heal),
            _ => write_lock(&self.cluster).launch(member + 1),
        }
    }
}

#[test]
fn group_of_mariadb_servers_survives_faults() {
    run_rounds(&ExternalServerDeployment::start(Host::mariadb));
}

#[test]
fn group_of_postgresql_servers_survives_faults() {
    run_rounds(&ExternalServerDeployment::start(Host::postgresql));
}

#[test]
fn group_of_nodes_survives_faults() {
    run_rounds(&ClusterDeployment::start());
}

fn env_value<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

fn run_rounds(deployment: &dyn Deployment) {
    let seed = env_value("ATOLL_QUORUM_SEED").unwrap_or_else(Rng::fresh_seed);
    let count = env_value("ATOLL_QUORUM_ROUNDS").unwrap_or(deployment.faults().len());
    println!("ATOLL_QUORUM_SEED={seed}");
    let mut client = deployment.connect(0).expect("should connect");
    create_groups_and_tables(&mut client, deployment.members());
    let registers = Registers::create(&mut client, "s1", count);
    let register_client = |n| registers.client(n, seed);
    let mut register_clients = [
        register_client(1),
        register_client(2),
        register_client(3),
        register_client(4).with_follower_reads(),
        register_client(5).with_follower_reads(),
    ];
    let mut inserters = Inserter::create(&mut client, "s1");
    let mut tellers = [Teller::new(0, seed), Teller::new(1, seed), Teller::new(2, seed).serializable()];
    let mut balance_checker = BalanceChecker::default();

    let mut workers: Vec<&mut dyn Worker> = vec![];
    workers.extend(register_clients.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.extend(inserters.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.extend(tellers.iter_mut().map(|worker| worker as &mut dyn Worker));
    workers.push(&mut balance_checker);
    let mut violations = Workload::run_during(workers, &|worker_index| deployment.connect(worker_index), |workload| {
        let mut rng = Rng::new(seed);
        let mut remaining_faults = vec![];
        for n in 0..count {
            if remaining_faults.is_empty() {
                remaining_faults = deployment.faults();
            }
            let (fault, victim) = remaining_faults.swap_remove(rng.below(remaining_faults.len()));
            // After each fault has run to completion once, some faults end while the group is still reacting to them.
            let is_brief = n >= deployment.faults().len() && rng.chance(30);
            run_round(deployment, fault, victim, is_brief, &mut rng).unwrap_or_else(|e| panic!("{fault:?}: {e}"));
            workload.wait_for_progress();
            registers.rotate_keys();
        }
    });

    poll_until_eq(NO_ROWS, || {
        rows_or_error(deployment, 0, "SELECT site, transaction_name, problem FROM atoll.in_doubt")
    });
    poll_until_eq(NO_ROWS, || rows_or_error(deployment, 0, UNHEALTHY_MEMBERS_SQL));
    let mut client = deployment.connect(0).expect("should connect");
    violations.extend(registers.audit(&mut client, &register_clients));
    violations.extend(Inserter::audit(&mut client, &inserters));
    violations.extend(bank::audit(&mut client, &tellers).expect("bank audit should run"));
    violations.extend(balance_checker.inconsistent_reads);
    violations.extend(findings_at_all_sites(&mut client));
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Distributes the bank over two groups with different leaders and one ordinary site.
fn create_groups_and_tables(client: &mut Client, [a, b, c]: [&str; MEMBERS]) {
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
    poll_until_eq(NO_ROWS, || rows(client, UNHEALTHY_MEMBERS_SQL));
}

/// Runs `sql` through `member` and returns its rows, or the error message as the only row.
fn rows_or_error(deployment: &dyn Deployment, member: usize, sql: &str) -> Vec<String> {
    let format_row = |row: Vec<Option<String>>| row.into_iter().flatten().collect::<Vec<_>>().join(",");
    match deployment.connect(member).and_then(|mut client| client.query(sql)) {
        Ok(reply) => reply.rows.into_iter().map(format_row).collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn run_round(
    deployment: &dyn Deployment,
    fault: Fault,
    victim: Victim,
    is_brief: bool,
    rng: &mut Rng,
) -> io::Result<()> {
    let mut leader = None;
    poll_until_eq(true, || {
        let name = rows_or_error(deployment, 0, "SELECT leader FROM atoll.groups WHERE name = 's1'");
        leader = deployment.members().iter().position(|member| name == [*member]);
        leader.is_some()
    });
    let distance = if victim == Victim::Leader { 0 } else { 1 + rng.below(MEMBERS - 1) };
    let member = (leader.expect("polling should have found a leader") + distance) % MEMBERS;
    let healthy_member = (member + 1) % MEMBERS;
    println!("{fault:?} of {} ({victim:?}){}", deployment.members()[member], if is_brief { ", briefly" } else { "" });

    deployment.inject(fault, member, rng)?;
    let injected_at = Instant::now();
    if !is_brief {
        for site in ["s1", "s2"] {
            poll_until_eq(NO_ROWS, || {
                rows_or_error(deployment, healthy_member, &format!("INSERT INTO probe_{site} VALUES (1)"))
            });
        }
        println!("  both groups accept writes after {:.2?}", injected_at.elapsed());
    }
    std::thread::sleep(Duration::from_millis(rng.bits() % if is_brief { 1200 } else { 400 }));
    deployment.heal(fault, member)?;
    let healed_at = Instant::now();
    poll_until_eq(NO_ROWS, || {
        let inactive = "SELECT role, group_name, member, problem FROM atoll.group_members WHERE role NOT IN ('leader', 'follower')";
        let inactive = rows_or_error(deployment, healthy_member, inactive);
        // A rebuild would repair, and therefore hide, a log entry that was applied twice or not at all.
        assert!(
            !inactive.iter().any(|row| row.starts_with("rebuilding")),
            "members should catch up from the log without a rebuild: {inactive:?}"
        );
        inactive
    });
    println!("  all members rejoined after {:.2?}", healed_at.elapsed());
    Ok(())
}
