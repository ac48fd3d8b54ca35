//! Converts a table between pairs of layouts under concurrent writers, and compares it with an unconverted twin.
//!
//! A run follows a seeded path through a sample of layouts. `ATOLL_LAYOUT_PAIRS=all` converts every ordered pair, and
//! `ATOLL_LAYOUT_SEED` repeats a path.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::members::Host;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{connect, rows, run, verify_findings};
use atoll_e2e::wire::{Client, Error};
use atoll_e2e::workload::{Worker, Workload};

/// The rest of the ALTER TABLE statement, and the resulting numbers of fragments and replicas.
type Layout = (&'static str, &'static str);

const EMBEDDED: [Layout; 10] = [
    ("PARTITION BY NONE WITH (sites = 'a', replication = 'all')", "1,1"),
    ("PARTITION BY NONE WITH (sites = 'b, c', replication = 'all')", "1,2"),
    ("PARTITION BY HASH (id) WITH (fragments = 3, replicas = 1, sites = 'a, b', replication = 'all')", "3,3"),
    ("PARTITION BY HASH (id) WITH (fragments = 3, replicas = 2, sites = 'a, b, c', replication = 'all')", "3,6"),
    ("PARTITION BY HASH (id) WITH (fragments = 3, replicas = 3, sites = 'a, b, c', replication = 'quorum')", "3,3"),
    (
        "PARTITION BY HASH (id) WITH (fragments = 3, replicas = 2, sites = 'b, c', replication = 'leaderless', \
         write_quorum = 2, read_quorum = 2)",
        "3,6",
    ),
    (
        "PARTITION BY HASH (id) WITH (fragments = 3, replicas = 3, sites = 'a, b, c', replication = 'leaderless', \
         write_quorum = 2, read_quorum = 2)",
        "3,9",
    ),
    (
        "PARTITION BY RANGE (k) (PARTITION low FOR VALUES FROM (0) TO (4), PARTITION high FOR VALUES FROM (4) TO (10)) \
         WITH (replicas = 3, sites = 'a, b, c', replication = 'quorum')",
        "2,2",
    ),
    ("SET (colocate_with = 'by_key', colocate_on = 'k')", "4,8"),
    (
        "PARTITION BY LIST (k) (PARTITION few FOR VALUES IN (1, 2) WITH (sites = 'a, c'), PARTITION rest DEFAULT) \
         WITH (replicas = 1, sites = 'b', replication = 'all')",
        "2,3",
    ),
];

const EXTERNAL: [Layout; 2] = [
    ("PARTITION BY HASH (id) WITH (fragments = 3, replicas = 1, sites = 'p, m', replication = 'all')", "3,3"),
    ("PARTITION BY HASH (k) WITH (fragments = 2, replicas = 2, sites = 'm, p, a', replication = 'all')", "2,4"),
];

/// Writes the rows with every third ID to both tables.
struct Writer(i64, Rng);

impl Worker for Writer {
    fn run_transaction(&mut self, client: &mut Client) -> Result<(), Error> {
        let id = self.0 + 3 * self.1.between(0, 120);
        let k = self.1.between(0, 9);
        let sql = match self.1.below(4) {
            0 => format!("DELETE FROM $ WHERE id = {id}"),
            1 => format!("UPDATE $ SET k = {k} WHERE id IN ({id}, {id} + 3)"),
            2 => format!("UPDATE $ SET n = n + 1 WHERE id = {id}"),
            _ => format!("INSERT INTO $ VALUES ({id}, {k}, 0) ON CONFLICT (id) DO UPDATE SET n = $.n + 1"),
        };
        client.query("BEGIN")?;
        assert_eq!(client.query(&sql.replace('$', "t"))?.tag, client.query(&sql.replace('$', "twin"))?.tag, "{sql}");
        client.query(if self.1.chance(10) { "ROLLBACK" } else { "COMMIT" }).map(drop)
    }
}

fn path(layouts: usize, sample: usize, rng: &mut Rng) -> Vec<usize> {
    if std::env::var("ATOLL_LAYOUT_PAIRS").is_ok_and(|pairs| pairs == "all") {
        return (0..layouts).flat_map(|a| (a + 1..layouts).flat_map(move |b| [a, b]).chain([a])).collect();
    }
    let mut path: Vec<usize> = (0..layouts).collect();
    path.sort_by_cached_key(|_| rng.between(0, 1 << 30));
    path.truncate(sample);
    path
}

fn check_conversions(server: &dyn Server, layouts: &[Layout], sample: usize) {
    let seed =
        std::env::var("ATOLL_LAYOUT_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(Rng::fresh_seed);
    println!("seed {seed}");
    let mut client = connect(server);
    run(&mut client, "CREATE TABLE by_key (k int PRIMARY KEY) WITH (fragments = 4, replicas = 2, sites = 'a, b, c')");
    for table in ["t", "twin"] {
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, k int, n int) WITH (sites = 'a')"));
        run(&mut client, &format!("CREATE INDEX ON {table} (n)"));
        run(&mut client, &format!("INSERT INTO {table} SELECT g, g % 10, 0 FROM generate_series(0, 299) g"));
    }
    let mut writers = [0, 1, 2].map(|number| Writer(number, Rng::new(seed.wrapping_add(number as u64))));
    for (layout, counts) in path(layouts.len(), sample, &mut Rng::new(seed)).into_iter().map(|index| layouts[index]) {
        println!("{layout}");
        let workers = writers.iter_mut().map(|writer| writer as &mut dyn Worker).collect();
        let errors = Workload::run_during(workers, &|_| server.connect(), |workload: &Workload| {
            run(&mut client, &format!("ALTER TABLE t {layout}"));
            workload.wait_for_progress();
        });
        assert_eq!(errors, [""; 0]);
        let shape = "SELECT count(*), sum(cardinality(sites)) FROM atoll.fragments WHERE table_name = 't'";
        assert_eq!(rows(&mut client, shape), [counts]);
        for filter in ["true", "k = 2", "k > 5", "n = 1", "id IN (3, 4, 5)"] {
            let [table, twin] = ["t", "twin"].map(|table| format!("SELECT * FROM {table} WHERE {filter} ORDER BY id"));
            assert_eq!(rows(&mut client, &table), rows(&mut client, &twin), "{filter}");
        }
        assert_eq!(verify_findings(&mut client, "VERIFY TABLE t"), [""; 0]);
    }
}

#[test]
fn on_every_engine() {
    let (atoll, mut client) = super::with_sites(&["a", "b", "c"]);
    let hosts =
        [("p", Host::postgresql()), ("m", Host::mariadb())].map(|(name, host)| (name, host.create_member(), host));
    hosts.iter().for_each(|(name, member, host)| run(&mut client, &host.create_site(name, member)));
    check_conversions(&atoll, &[&EMBEDDED[..], &EXTERNAL[..]].concat(), 12);
}

#[test]
fn on_three_nodes() {
    let cluster = Cluster::start_unreplicated(3);
    for (site, node) in [("a", 1), ("b", 2), ("c", 3)] {
        run(&mut connect(&cluster), &format!("CREATE SITE {site} ENGINE embedded OPTIONS (node '{node}')"));
    }
    check_conversions(&cluster, &EMBEDDED, 3);
}
