//! Tests the conversion of replica groups to the node log, on a server of release 0.3.0 that was killed with
//! transactions in doubt.

use crate::rig::*;
use atoll_ports::cluster::Cluster;
use atoll_ports::verify::VerifyEvent;
use futures::TryStreamExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// More steps than the conversion has.
const MAX_STEPS: usize = 2000;

fn archive(extension: &str) -> PathBuf {
    atoll_e2e::repository().join(format!("tests/releases/e23eae3/in_doubt_server.{extension}"))
}

/// Crashes the node at a step, or once it has returned the balances. Returns true in the latter case.
fn serves_before_crash(rig: &mut Rig, step: usize) -> TestResult<bool> {
    let incarnation = rig.incarnation();
    incarnation.faults.crash_at(step);
    let has_served = incarnation.block_on(async {
        let read = async {
            while balances(&*incarnation.node.begin(long_lock_timeout())).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = incarnation.faults.reached() => false,
            () = read => true,
        }
    });
    rig.restart_node()?;
    Ok(has_served)
}

/// The second crash interrupts the attempt that finds the remains of the first.
#[test]
fn conversion_survives_crash_at_any_step() -> TestResult {
    // The first line has the balances that release 0.3.0 recovers.
    let answers = std::fs::read_to_string(archive("txt"))?;
    let first_line = answers.lines().next().unwrap_or_default();
    let expected = first_line.split(',').map(str::parse::<i32>).collect::<Result<Vec<_>, _>>()?;
    // The six members take each step at about the same time.
    for step in atoll_e2e::sample((0..MAX_STEPS).step_by(3), 9) {
        let mut rig = Rig::from_archive(&archive("tar.gz"))?;
        let has_served = serves_before_crash(&mut rig, step)?;
        serves_before_crash(&mut rig, step * 2 / 3)?;
        assert_eq!(rig.balances()?, expected, "at step {step}");
        let events: Vec<VerifyEvent> =
            rig.incarnation().block_on(rig.node().maintenance().verify(None).try_collect())?;
        let is_summary = |event: &VerifyEvent| matches!(event, VerifyEvent::Table(_));
        assert!(!events.is_empty() && events.iter().all(is_summary), "at step {step}: {events:?}");
        if has_served {
            return Ok(());
        }
    }
    Err("the groups did not serve".into())
}
