//! Nodes with a damaged store.
//!
//! Invariant under test: a statement fails only if no other replica has its rows, and a node discards its store only if
//! the others have everything.

use super::{TestResult, wait_until_rebuilt, wait_until_rejecting};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, SHARDED};
use atoll_e2e::rng::Rng;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, format_row, rows, run};
use atoll_e2e::wire::Client;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

const ROWS: usize = 2000;
const DAMAGE_NOTICED: &str = "the store of this node is damaged";
const REBUILT: &str = "this node is rebuilt";

/// A table, and a text that only its rows contain. Compression leaves the first occurrence in each block as it is.
#[derive(Clone, Copy)]
struct Table(&'static str, &'static str);

const PLAIN: Table = Table("plain", "QZJXKVWPYGMH");
const WRITE_ALL: Table = Table("write_all", "HMGYPWVKXJZQ");
const LEADERLESS: Table = Table("leaderless", "ZQXJVKPWGYHM");
const SINGLE: Table = Table("single", "MHYGWPKVJXQZ");

impl Table {
    fn create(self, client: &mut Client, options: &str) {
        let Table(name, needle) = self;
        run(client, &format!("CREATE TABLE {name} (id int PRIMARY KEY, n int, t text) {options}"));
        // The first blocks stay intact, so that a scan has begun when it meets the damage.
        let text = format!("md5(g::text) || CASE WHEN g > {ROWS} / 2 THEN '{needle}' ELSE '' END");
        run(client, &format!("INSERT INTO {name} SELECT g, 1, {text} FROM generate_series(1, {ROWS}) g"));
    }

    fn total_sql(self) -> String {
        format!("SELECT sum(n) FROM {} WHERE t <> ''", self.0)
    }

    fn assert_complete(self, client: &mut Client) {
        assert_eq!(rows(client, &self.total_sql()), [ROWS.to_string()], "table {}", self.0);
    }
}

/// Starts three nodes that soon write rows to table files, and read them from there.
fn start() -> Cluster {
    let settings = [("ATOLL_CACHE_WRITE_BUFFER", "2 MiB"), ("ATOLL_CACHE_COLUMNS", "0"), ("ATOLL_CACHE_BLOCKS", "0")];
    Cluster::start_with(3, &|_| settings.map(|(name, value)| (name, value.to_owned())).into())
}

/// Writes enough rows that all earlier ones leave the memtables.
fn flush(cluster: &Cluster) -> TestResult {
    let mut client = connect(cluster);
    run(&mut client, "CREATE TABLE filler (id int PRIMARY KEY, t text)");
    for round in 0..4 {
        let sql =
            format!("INSERT INTO filler SELECT {round} * 100 + g, repeat('x', 8000) FROM generate_series(1, 100) g");
        run(&mut client, &sql);
    }
    wait_until_rebuilt(cluster)
}

fn table_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = |path: PathBuf| if path.is_dir() { table_files(&path) } else { vec![path] };
    paths.flat_map(files).filter(|path| path.parent().is_some_and(|parent| parent.ends_with("tables"))).collect()
}

/// Flips a bit wherever a node's table files have `text`, which changes the case of its first letter.
fn flip(cluster: &Cluster, id: usize, text: &str) -> TestResult {
    flip_in(table_files(&cluster.node(id).data().join("lsm")), text)
}

fn flip_in(paths: Vec<PathBuf>, text: &str) -> TestResult {
    let mut flipped = 0;
    for path in paths {
        // A compaction may have deleted the file.
        let (Ok(bytes), Ok(file)) = (fs::read(&path), File::options().write(true).open(&path)) else { continue };
        for (offset, _) in bytes.windows(text.len()).enumerate().filter(|(_, window)| *window == text.as_bytes()) {
            file.write_all_at(&[bytes[offset] ^ 0x20], offset as u64)?;
            flipped += 1;
        }
    }
    assert!(flipped > 0, "no file has {text}");
    Ok(())
}

fn damage(cluster: &Cluster, id: usize, table: Table) -> TestResult {
    flip(cluster, id, table.1)
}

/// Leaves it unknown which files belong to the tree with a table's rows.
fn damage_manifest(cluster: &Cluster, id: usize, Table(_, needle): Table) -> TestResult {
    let has_rows = |path: &PathBuf| {
        fs::read(path).is_ok_and(|bytes| bytes.windows(needle.len()).any(|window| window == needle.as_bytes()))
    };
    let file = table_files(&cluster.node(id).data().join("lsm")).into_iter().find(has_rows);
    let file = file.expect("a table file should have the rows");
    let tree = file.ancestors().nth(2).expect("a table file is in a tree");
    Ok(fs::write(tree.join("current"), "damaged")?)
}

/// Stops a node and undoes [`damage`], as an operator would who has a backup of the files.
fn restore_files(cluster: &mut Cluster, id: usize, table: Table) -> TestResult {
    cluster.stop(id)?;
    flip(cluster, id, &(table.1[..1].to_lowercase() + &table.1[1..]))
}

/// Repeats `work` until a node has logged `words`.
fn repeat_until_logged(cluster: &Cluster, id: usize, words: &str, mut work: impl FnMut()) {
    let started = Instant::now();
    while !cluster.node(id).log_output().contains(words) {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "node {id} did not log {words:?}");
        work();
        atoll_e2e::pause_polling(started);
    }
}

fn assert_healed(cluster: &Cluster, id: usize) -> TestResult {
    cluster.wait_for_log_line(id, &[REBUILT])?;
    wait_until_rebuilt(cluster)?;
    let data = cluster.node(id).data();
    assert!(["DAMAGED", "damaged", "damaged.partial"].iter().all(|name| !data.join(name).exists()));
    PLAIN.assert_complete(&mut connect(cluster.node(id)));
    Ok(())
}

#[test]
fn damaged_nodes_rebuild_themselves_one_after_another() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(2));
    PLAIN.create(&mut client, SHARDED);
    WRITE_ALL.create(&mut client, "WITH (sites = 'main, node3', replicas = 2, replication = 'all')");
    flush(&cluster)?;

    // A leader meets a bad block. It is the founder, which has no join address.
    let notes = cluster.node(1).data().join("notes");
    fs::write(&notes, "not part of the store")?;
    damage(&cluster, 1, PLAIN)?;
    repeat_until_logged(&cluster, 1, REBUILT, || PLAIN.assert_complete(&mut client));
    assert_healed(&cluster, 1)?;
    assert!(notes.exists());

    // A store does not open, while the groups of its node cannot do without it.
    cluster.stop(3)?;
    cluster.stop(2)?;
    let format = cluster.node(3).data().join("FORMAT");
    fs::write(&format, "damaged")?;
    fs::write(cluster.node(3).data().join("IDENTITY"), "damaged")?;
    cluster.launch(3)?;
    wait_until_rejecting(&cluster, 3, "damaged store")?;
    assert_eq!(fs::read_to_string(&format)?, "damaged");
    cluster.restart(2)?;
    assert_healed(&cluster, 3)?;

    // The founder crashes while it moves its store, and returns when no other node can tell it about its cluster.
    (1..=3).try_for_each(|id| cluster.stop(id))?;
    let data = cluster.node(1).data();
    fs::create_dir(data.join("damaged.partial"))?;
    fs::rename(data.join("lsm"), data.join("damaged.partial/lsm"))?;
    cluster.launch(1)?;
    wait_until_rejecting(&cluster, 1, "waiting for a majority")?;
    assert!(data.join("damaged/lsm").exists() && data.join("damaged/wal").exists());
    (2..=3).try_for_each(|id| cluster.launch(id))?;
    assert_healed(&cluster, 1)?;
    WRITE_ALL.assert_complete(&mut connect(cluster.node(1)));
    Ok(())
}

#[test]
fn damaged_block_rebuilds_only_its_member() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(1));
    run(&mut client, "CREATE TABLE plain (id int PRIMARY KEY, n int, t text)");
    // The damaged row is far from the rows of other tables.
    let text = format!("CASE WHEN g = {ROWS} / 2 THEN '{}' ELSE md5(g::text) END", PLAIN.1);
    run(&mut client, &format!("INSERT INTO plain SELECT g, 1, {text} FROM generate_series(1, {ROWS}) g"));
    flush(&cluster)?;
    cluster.stop(2)?;
    damage(&cluster, 2, PLAIN)?;
    cluster.restart(2)?;
    assert_healed(&cluster, 2)?;

    let log = cluster.node(2).log_output();
    assert_eq!(log.matches("discarded a damaged member").count(), 1, "the node has three members: {log}");
    assert!(!log.contains("moved the damaged store aside"), "{log}");
    Ok(())
}

#[test]
fn loss_of_several_fragments_rebuilds_only_their_member() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(1));
    for table in ["earlier", "single", "plain"] {
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int, t text)"));
    }
    // One commit puts the three tables into one file. A block there has all of the second, and parts of the others.
    let series = format!("SELECT g, 1, md5(g::text) FROM generate_series(1, {ROWS}) g");
    run(&mut client, "BEGIN");
    run(&mut client, &format!("INSERT INTO earlier {series}"));
    run(&mut client, &format!("INSERT INTO single VALUES (1, 1, '{}')", SINGLE.1));
    run(&mut client, &format!("INSERT INTO plain {series}"));
    run(&mut client, "COMMIT");
    flush(&cluster)?;
    cluster.stop(2)?;
    damage(&cluster, 2, SINGLE)?;
    cluster.restart(2)?;
    assert_healed(&cluster, 2)?;

    let log = cluster.node(2).log_output();
    assert_eq!(log.matches("discarded a damaged member").count(), 1, "the node has three members: {log}");
    assert!(log.contains("a site has lost data"), "another fragment may have been between the tables: {log}");
    assert!(!log.contains("emptied a damaged site") && !log.contains("moved the damaged store aside"), "{log}");
    let mut client = connect(cluster.node(2));
    run(&mut client, "SET atoll.read_consistency = 'follower'");
    assert_eq!(rows(&mut client, "SELECT t FROM single"), [SINGLE.1]);
    assert_eq!(rows(&mut client, "SELECT sum(n) FROM earlier"), [ROWS.to_string()]);
    Ok(())
}

#[test]
fn damaged_manifest_empties_only_its_site() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(1));
    PLAIN.create(&mut client, SHARDED);
    WRITE_ALL.create(&mut client, "WITH (sites = 'main, node3', replicas = 2, replication = 'all')");
    flush(&cluster)?;
    cluster.stop(3)?;
    // Nothing can purge these rows from the emptied site, so they must not return from its journal.
    let delete = "DELETE FROM filler WHERE id > 1";
    cluster.eventually("the rows are deleted", |client| client.query(delete).map(|_| true))?;
    damage_manifest(&cluster, 3, PLAIN)?;
    cluster.restart(3)?;
    assert_healed(&cluster, 3)?;

    let log = cluster.node(3).log_output();
    assert!(log.contains("emptied a damaged site") && log.contains("a site has lost data"), "{log}");
    assert!(!log.contains("moved the damaged store aside"), "{log}");
    assert!(!cluster.node(3).data().join("SITES_LOST").exists());
    WRITE_ALL.assert_complete(&mut connect(cluster.node(3)));
    Ok(())
}

#[test]
fn past_reads_of_an_emptied_site_are_right_or_fail() -> TestResult {
    const TABLES: [&str; 2] = ["in_group", "on_sites"];
    let mut cluster = start();
    let mut client = connect(cluster.node(1));
    PLAIN.create(&mut client, "");
    run(&mut client, "CREATE TABLE in_group (id int PRIMARY KEY, n int)");
    let options = "sites = 'main, node3', replicas = 2, replication = 'all', on_replica_down = 'catch_up'";
    run(&mut client, &format!("CREATE TABLE on_sites (id int PRIMARY KEY, n int) WITH ({options})"));
    // The undo log of node 3 outlasts the rows. It has the first change, and lacks the second.
    let mut reads = vec![];
    for table in TABLES {
        let insert = format!("INSERT INTO {table} SELECT g, 1 FROM generate_series(1, 30) g");
        for (change, expected) in [(insert, "30,30"), (format!("UPDATE {table} SET n = 2 WHERE id <= 10"), "30,40")] {
            run(&mut client, &change);
            run(&mut client, "SELECT pg_sleep(0.01)");
            let time = rows(&mut client, "SELECT now() FROM pg_sleep(0.01)").concat();
            let sql = format!("SELECT count(*), sum(n) FROM {table} AS OF SYSTEM TIME '{time}'");
            assert_eq!(rows(&mut client, &sql), [expected], "{sql}");
            reads.push((sql, expected));
        }
    }
    flush(&cluster)?;
    cluster.stop(3)?;
    // The rebuild then neither purges nor copies a row of these tables.
    for table in TABLES {
        let delete = format!("DELETE FROM {table}");
        cluster.eventually("the rows are deleted", |client| client.query(&delete).map(|_| true))?;
    }
    damage_manifest(&cluster, 3, PLAIN)?;
    cluster.restart(3)?;
    assert_healed(&cluster, 3)?;
    assert!(cluster.node(3).log_output().contains("emptied a damaged site"));

    // Such reads use the node's own member.
    let mut client = connect(cluster.node(3));
    for (sql, expected) in reads {
        match client.query(&sql) {
            Ok(reply) => assert_eq!(format_row(&reply.rows[0]), expected, "{sql}"),
            Err(error) => assert!(matches!(error.sqlstate(), Some("40001" | "72000")), "{sql}: {error}"),
        }
    }
    Ok(())
}

#[test]
fn node_with_an_only_copy_keeps_its_store_and_serves_what_it_can_read() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(2));
    PLAIN.create(&mut client, SHARDED);
    WRITE_ALL.create(&mut client, "WITH (sites = 'main, node3', replicas = 2, replication = 'all')");
    LEADERLESS
        .create(&mut client, "WITH (replicas = 3, replication = 'leaderless', write_quorum = 2, read_quorum = 2)");
    SINGLE.create(&mut client, "WITH (sites = 'main')");
    flush(&cluster)?;

    let follower_read = "SET atoll.read_consistency = 'follower'";
    let distributed = "SET atoll.small_plans = off; SET atoll.distribute = 'on'";
    for (table, setting) in [(PLAIN, distributed), (PLAIN, follower_read), (WRITE_ALL, ""), (LEADERLESS, "")] {
        damage(&cluster, 1, table)?;
        let mut local = connect(cluster.node(1));
        run(&mut local, setting);
        repeat_until_logged(&cluster, 1, "only copy", || table.assert_complete(&mut local));
        run(&mut client, &format!("UPDATE {} SET n = 1 WHERE id = {ROWS}", table.0));
        SINGLE.assert_complete(&mut local);
        restore_files(&mut cluster, 1, table)?;
        fs::remove_file(cluster.node(1).data().join("DAMAGED"))?;
        cluster.restart(1)?;
        cluster.wait_for_log_line(1, &["no longer damaged"])?;
        wait_until_rebuilt(&cluster)?;
        cluster.wait_for_default_groups()?;
    }

    // The rows that only this node has give an error, and the others remain readable.
    damage(&cluster, 1, SINGLE)?;
    let (sqlstate, message) = expect_sql_error(&mut client, &SINGLE.total_sql());
    assert!(sqlstate == "XX001" && message.contains("lsm"), "{sqlstate}: {message}");
    assert_eq!(rows(&mut client, "SELECT n FROM single WHERE id = 1"), ["1"]);

    // A store that does not open stays where it is.
    restore_files(&mut cluster, 1, SINGLE)?;
    let format = cluster.node(1).data().join("FORMAT");
    let contents = fs::read(&format)?;
    fs::write(&format, "damaged")?;
    cluster.launch(1)?;
    assert!(!cluster.wait_for_exit(1)?);
    cluster.wait_for_log_line(1, &["cannot start", "FORMAT", "only copy"])?;
    fs::write(&format, contents)?;

    cluster.restart(1)?;
    run(&mut client, "DROP TABLE single");
    cluster.wait_for_log_line(1, &["only copy", "\"leaderless\""])?;
    run(&mut client, "DROP TABLE leaderless");
    assert_healed(&cluster, 1)
}

#[test]
fn replaced_node_is_rebuilt_although_a_donor_is_damaged() -> TestResult {
    let mut cluster = start();
    PLAIN.create(&mut connect(cluster.node(1)), SHARDED);
    flush(&cluster)?;
    cluster.stop(3)?;
    cluster.replace_disk(3, None)?;
    // Nothing reads the bad blocks until the rebuild, for which node 2 is the follower of the groups that node 1 leads.
    damage(&cluster, 2, PLAIN)?;
    cluster.restart(3)?;
    cluster.wait_for_log_line(2, &[DAMAGE_NOTICED])?;
    assert_healed(&cluster, 2)?;
    let logs: String = (1..=3).map(|id| cluster.node(id).log_output()).collect();
    let blames = |line: &&str| line.contains("a member is damaged");
    assert!(logs.lines().filter(blames).all(|line| line.contains("node2")), "{logs}");
    let attempts = logs.lines().filter(|line| line.contains("rebuilding a member") && line.contains("from=\"node2\""));
    assert!((1..10).contains(&attempts.count()), "{logs}");
    Ok(())
}

#[test]
fn group_opens_although_a_running_node_cannot_read_its_log() -> TestResult {
    let mut cluster = start();
    let mut client = connect(cluster.node(2));
    PLAIN.create(&mut client, "");
    // A new driver must read the batch of a prepared transaction. Of equal logs, it adopts that of the last member.
    run(&mut client, &format!("BEGIN; INSERT INTO plain VALUES (0, 0, '{}'); PREPARE TRANSACTION 'held'", SINGLE.1));
    run(&mut client, "CREATE TABLE later (id int PRIMARY KEY)");
    run(&mut client, "INSERT INTO later VALUES (1)");
    run(&mut client, "VERIFY TABLE later");
    let log_files = fs::read_dir(cluster.node(3).data().join("wal"))?.flatten().map(|entry| entry.path());
    flip_in(log_files.collect(), SINGLE.1)?;
    cluster.kill(1);

    cluster.eventually("the group serves", |client| Ok(client.query("SELECT FROM later")?.rows.len() == 1))?;
    cluster.eventually("the transaction commits", |client| client.query("COMMIT PREPARED 'held'").map(|_| true))?;
    cluster.wait_for_log_line(3, &[DAMAGE_NOTICED])?;
    cluster.restart(1)?;
    assert_healed(&cluster, 3)?;
    assert_eq!(rows(&mut connect(cluster.node(3)), "SELECT t FROM plain WHERE id = 0"), [SINGLE.1]);
    Ok(())
}

#[test]
fn node_heals_after_a_failed_compaction() -> TestResult {
    let cluster = start();
    let mut client = connect(cluster.node(1));
    PLAIN.create(&mut client, "");
    flush(&cluster)?;
    // Node 2 leads another group, and only follows that of the table. The updated rows are in intact blocks, and their
    // values are too short to be stored apart.
    damage(&cluster, 2, PLAIN)?;
    repeat_until_logged(&cluster, 2, DAMAGE_NOTICED, || {
        run(&mut client, "UPDATE plain SET t = repeat(md5(random()::text), 125) WHERE id <= 100");
    });
    cluster.wait_for_log_line(2, &["store no longer accepts writes"])?;
    assert_healed(&cluster, 2)
}

#[test]
#[ignore = "long tier: it writes megabytes to the catalog"]
fn node_heals_after_damage_to_the_clusters_own_log() -> TestResult {
    let cluster = start();
    PLAIN.create(&mut connect(&cluster), "");
    let mut rng = Rng::new(1);
    let mut change_catalog = || {
        let noise: String = (0..100_000).map(|_| char::from(b'a' + rng.below(26) as u8)).collect();
        let sql = format!("COMMENT ON TABLE plain IS '{}{noise}'", SINGLE.1);
        cluster.eventually("the catalog changes", |client| client.query(&sql).map(|_| true))
    };
    (0..20).try_for_each(|_| change_catalog())?;
    let coordinator = cluster.coordinator()?;
    flip(&cluster, coordinator, SINGLE.1)?;
    repeat_until_logged(&cluster, coordinator, DAMAGE_NOTICED, || change_catalog().expect("DDL should keep working"));
    assert_healed(&cluster, coordinator)
}

#[test]
fn copies_and_quorums_do_without_a_damaged_node() -> TestResult {
    let cluster = start();
    let mut client = connect(cluster.node(2));
    PLAIN.create(&mut client, "");
    WRITE_ALL.create(&mut client, "WITH (fragments = 1, sites = 'main, node3', replicas = 2, replication = 'all')");
    // This table keeps node 1 from resetting.
    LEADERLESS.create(&mut client, "WITH (fragments = 1, replicas = 3, replication = 'leaderless', write_quorum = 3)");
    let options = "sites = 'node2, node3', replicas = 2, replication = 'leaderless', sloppy_quorum = true";
    run(&mut client, &format!("CREATE TABLE sloppy (id int PRIMARY KEY) WITH ({options})"));
    run(&mut client, "INSERT INTO sloppy VALUES (1)");
    flush(&cluster)?;

    // The first replica is the source of a backfill.
    damage(&cluster, 1, WRITE_ALL)?;
    run(&mut client, "MOVE FRAGMENT write_all FROM node3 TO node2");
    cluster.wait_for_log_line(1, &[DAMAGE_NOTICED])?;
    WRITE_ALL.assert_complete(&mut client);

    // As in a failover, only the write that meets the failure has an unknown outcome.
    damage(&cluster, 1, LEADERLESS)?;
    for (id, expected) in [(ROWS * 3 / 4, "40003"), (1, "08006")] {
        let (sqlstate, message) =
            expect_sql_error(&mut client, &format!("UPDATE leaderless SET n = 2 WHERE id = {id}"));
        assert_eq!(sqlstate, expected, "{message}");
    }
    assert_eq!(rows(&mut client, "SELECT n FROM leaderless WHERE id = 1"), ["1"]);

    run(&mut client, "DROP TABLE leaderless");
    assert_healed(&cluster, 1)?;
    assert_eq!(rows(&mut connect(cluster.node(1)), "SELECT id FROM sloppy"), ["1"]);
    Ok(())
}
