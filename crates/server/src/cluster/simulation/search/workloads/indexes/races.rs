//! Keeps a second session busy for as long as a statement runs.
//!
//! A pass of a build, or the gap between the reads of an entry and its row, lasts only a few round trips. Independent
//! steps seldom fall within them.

use std::sync::atomic::{AtomicBool, Ordering};

use atoll_model::{ErrorKind, Result};
use atoll_sim::Rng;
use futures::future::join;

use super::rows::{self, Write};
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::{millis_between, one_of};
use crate::cluster::simulation::search::workload::{Context, Verdict, is_transient};

/// The most statements of the second session.
const MAX_WRITES: usize = 8;
const MAX_LOOKUPS: usize = 12;

/// Runs DDL while another session makes some of the `writes`, if there are any. Returns the result of the DDL.
pub async fn alter_during_writes(cx: &mut Context, statement: &str, writes: &[Write]) -> Verdict<Result<()>> {
    let has_ended = AtomicBool::new(false);
    let writing = write_until(cx.client.another(), &mut cx.rng, writes, &has_ended);
    let (result, written) = join(run(&mut cx.client, statement, &has_ended), writing).await;
    written.map(|()| result)
}

/// Moves the permanent values to other rows while another session looks them up.
pub async fn move_during_lookups(cx: &mut Context) -> Verdict {
    let write = one_of(&mut cx.rng, &[Write::Rotate, Write::Rotate, Write::Reinsert, Write::ShiftKeys]);
    let statement = write.draw_statement(&mut cx.rng);
    let has_ended = AtomicBool::new(false);
    let reading = look_up_until(cx.client.another(), &mut cx.rng, &has_ended);
    let (result, read) = join(run(&mut cx.client, &statement, &has_ended), reading).await;
    read?;
    allow_conflict(result)
}

async fn run(client: &mut Client, statement: &str, has_ended: &AtomicBool) -> Result<()> {
    let result = client.query(statement).await;
    has_ended.store(true, Ordering::Relaxed);
    result.map(drop)
}

async fn write_until(mut client: Client, rng: &mut Rng, writes: &[Write], has_ended: &AtomicBool) -> Verdict {
    for _ in 0..MAX_WRITES {
        let Some(write) = rng.pick(writes).copied() else { break };
        tokio::time::sleep(millis_between(rng, 1, 8)).await;
        if has_ended.load(Ordering::Relaxed) {
            break;
        }
        let statement = write.draw_statement(rng);
        allow_conflict(client.execute(&statement).await.map(drop))?;
    }
    Ok(())
}

async fn look_up_until(mut client: Client, rng: &mut Rng, has_ended: &AtomicBool) -> Verdict {
    for _ in 0..MAX_LOOKUPS {
        rows::look_up_permanent_value(&mut client, rng).await?;
        if has_ended.load(Ordering::Relaxed) {
            break;
        }
    }
    Ok(())
}

fn allow_conflict(result: Result<()>) -> Verdict {
    match result {
        Err(error) if error.kind() != ErrorKind::UniqueViolation && !is_transient(&error) => Err(error.into()),
        _ => Ok(()),
    }
}
