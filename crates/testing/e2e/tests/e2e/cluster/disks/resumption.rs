//! Rebuilds and layout changes that are interrupted. A low `copy_rate_limit` keeps them running until then.

use super::{TestResult, wait_until_rebuilt};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{connect, rows, run};

const ROWS: u32 = 40_000;
const COPIED: &str = "atoll_copied_bytes_total";

/// Starts three nodes with a table of about 16 MB, of which each node copies 1 MB a second.
fn start() -> Result<Cluster, Box<dyn std::error::Error>> {
    let cluster = Cluster::start(3);
    let client = &mut connect(&cluster);
    run(client, "CREATE TABLE accounts (id int PRIMARY KEY, n int, t text)");
    run(client, "CREATE INDEX ON accounts (n)");
    run(
        client,
        &format!("INSERT INTO accounts SELECT g, g, repeat(md5(g::text), 12) FROM generate_series(1, {ROWS}) g"),
    );
    set_limit(&cluster, "1MB")?;
    Ok(cluster)
}

fn set_limit(cluster: &Cluster, limit: &str) -> TestResult {
    let sql = format!("ALTER CLUSTER SET copy_rate_limit = '{limit}'");
    Ok(cluster.eventually("the limit is set", |client| client.query(&sql).map(|_| true))?)
}

/// Waits until the nodes have copied more than `bytes`, and returns their total. Meanwhile, it changes rows at both ends
/// of the table, and keeps their number.
fn write_until_copied(cluster: &Cluster, bytes: u64) -> Result<u64, Box<dyn std::error::Error>> {
    let mut copied = 0;
    let mut round = 0;
    cluster.eventually("the copy advances", |client| {
        round += 1;
        let last = ROWS - round;
        client.query(&format!(
            "UPDATE accounts SET n = n + 1 WHERE id IN ({round} + 1, {last});
             UPDATE accounts SET id = -id WHERE id IN ({round}, {last} + 1)"
        ))?;
        copied = 0;
        for id in 1..=3 {
            copied += cluster.node(id).counter(COPIED)?;
        }
        Ok(copied > bytes)
    })?;
    Ok(copied)
}

/// Waits until a node has logged `words`, in a line without `nothing`.
fn wait_for_resumption(cluster: &Cluster, words: &str, nothing: &str) -> TestResult {
    let has_resumed =
        |id: usize| cluster.node(id).log_output().lines().any(|line| line.contains(words) && !line.contains(nothing));
    Ok(cluster.eventually("the copy resumes", |_| Ok((1..=3).any(has_resumed)))?)
}

#[test]
fn rebuild_resumes_while_rows_change() -> TestResult {
    let mut cluster = start()?;
    cluster.stop(3)?;
    cluster.replace_disk(3, None)?;
    cluster.restart(3)?;
    write_until_copied(&cluster, 5 << 20)?;

    // The member, its donor and its driver all start anew.
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).try_for_each(|id| cluster.launch(id))?;
    wait_for_resumption(&cluster, "resuming a rebuild", "copied=0")?;
    set_limit(&cluster, "off")?;
    wait_until_rebuilt(&cluster)?;
    assert_eq!(rows(&mut connect(cluster.node(3)), "SELECT count(*) FROM accounts"), [ROWS.to_string()]);
    Ok(())
}

#[test]
fn layout_change_resumes_on_another_coordinator() -> TestResult {
    let mut cluster = start()?;
    let coordinator = cluster.coordinator()?;
    let mut session = connect(cluster.node(coordinator));
    let change = std::thread::spawn(move || session.query("ALTER TABLE accounts SET (fragments = 3)").is_ok());
    // A checkpoint is due after these bytes, and precedes the next chunk.
    let copied = write_until_copied(&cluster, 4 << 20)?;
    write_until_copied(&cluster, copied)?;

    cluster.kill(coordinator);
    assert_eq!(change.join().ok(), Some(false), "the limit has kept the change running");
    wait_for_resumption(&cluster, "resuming a repartition", "rows=0")?;
    cluster.restart(coordinator)?;
    set_limit(&cluster, "off")?;
    cluster.eventually("the table has its new fragments", |client| {
        Ok(client.query("SELECT FROM atoll.fragments WHERE table_name = 'accounts'")?.rows.len() == 3)
    })?;
    assert_eq!(rows(&mut connect(&cluster), "SELECT count(*) FROM accounts"), [ROWS.to_string()]);
    Ok(())
}
