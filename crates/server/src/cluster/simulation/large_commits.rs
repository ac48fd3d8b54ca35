//! Runs short transactions beside a large one in the same replica group, whose followers are slow to import it.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use atoll_model::Result;
use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};
use futures::future::try_join;
use tokio::time::{Instant, sleep};

use super::child;
use super::client::Client;
use super::fixture::{fixed_latency, run_on_first_node};
use super::world::World;

const RUN: Run = Run { seed: 1, trace: Trace::Off };

/// The time for which short transactions continue after the large one, while the followers apply it.
const AFTERMATH: Duration = Duration::from_millis(200);

static USED_BUILDS: AtomicU32 = AtomicU32::new(0);

/// Makes the import of a transaction's parts take this long.
struct SlowImports(Duration);

impl Probe for SlowImports {
    fn reach(&self, branch: &'static str) {
        if branch == "member: the applier uses a build" {
            USED_BUILDS.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        (point == "member: before parts are imported").then_some(self.0)
    }

    fn threshold(&self, name: &'static str, _: u64, usual: u64) -> u64 {
        if matches!(name, "member: bytes of a first piece" | "member: bytes of a piece") { 16 << 10 } else { usual }
    }
}

/// Returns the durations of the large transaction, and of the longest short one with a follower read of its row.
async fn measure(mut short: Client) -> Result<(Duration, Duration)> {
    short.set_up_default_groups().await?;
    short.query("CREATE SITE trio ENGINE quorum OPTIONS (members 'node2, node3, main')").await?;
    let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')";
    while short.number(members).await? < 12 {
        sleep(Duration::from_millis(100)).await;
    }
    short.query("CREATE TABLE small (id int PRIMARY KEY) TABLESPACE trio").await?;
    short.query("CREATE TABLE large (id int PRIMARY KEY, body text) TABLESPACE trio").await?;
    short.query("INSERT INTO small VALUES (0)").await?;
    short.query("SET atoll.read_consistency = 'follower'").await?;

    let mut bulk = short.another();
    let committed_at = Cell::new(None::<Instant>);
    let large = async {
        let started_at = Instant::now();
        bulk.query("INSERT INTO large SELECT i, repeat('x', 200) FROM generate_series(1, 500) i").await?;
        committed_at.set(Some(Instant::now()));
        Result::<Duration>::Ok(started_at.elapsed())
    };
    let shorts = async {
        let mut longest = Duration::ZERO;
        let mut id = 0;
        while committed_at.get().is_none_or(|time| time.elapsed() < AFTERMATH) {
            id += 1;
            let started_at = Instant::now();
            short.query(&format!("INSERT INTO small VALUES ({id})")).await?;
            assert_eq!(short.number("SELECT count(*) FROM small").await?, id + 1);
            longest = longest.max(started_at.elapsed());
        }
        Result::<Duration>::Ok(longest)
    };
    let durations = try_join(large, shorts).await?;
    assert_eq!(short.number("SELECT count(*) FROM large").await?, 500);
    Ok(durations)
}

fn run_with_import_time(seed: u64, import_time: Duration) -> Result<(Duration, Duration), String> {
    probes::install(Box::new(SlowImports(import_time)));
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    run_on_first_node(world, async |handle| measure(handle.client()).await)
}

#[test]
fn short_transactions_overtake_a_large_commit() -> Result<(), String> {
    child::run(RUN, |seed| {
        let import_time = Duration::from_millis(600);
        let (large, longest_short) = run_with_import_time(seed, import_time)?;
        assert!(large > import_time, "the commit has not waited for the builds: {large:?}");
        assert!(longest_short < import_time / 4, "{longest_short:?}");
        assert_eq!(USED_BUILDS.load(Ordering::Relaxed), 2);
        Ok(())
    })
}

#[test]
fn large_commit_does_not_wait_for_stuck_followers() -> Result<(), String> {
    child::run(RUN, |seed| {
        let (large, _) = run_with_import_time(seed, Duration::from_secs(60))?;
        assert!(large < Duration::from_secs(3), "{large:?}");
        Ok(())
    })
}
