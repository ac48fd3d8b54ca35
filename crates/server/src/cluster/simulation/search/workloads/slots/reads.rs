//! The ways in which a consumer reads a slot and confirms its position.
//!
//! Invariant: it confirms only what its subscription has recorded, so a failure at any point loses nothing.

use std::pin::pin;

use atoll_model::{Value, probes};
use atoll_ports::replication::{Feedback, OutputStream};
use atoll_ports::session::ReplicationReply;
use atoll_ports::slots::Lsn;
use atoll_sim::Rng;
use futures::TryStreamExt as _;

use super::subscription::{Receiver, Subscription};
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::search::draw::{millis_between, one_of};
use crate::cluster::simulation::search::workload::{Failure, Verdict};

pub fn parse_lsn(value: &Value) -> Verdict<Lsn> {
    let half = |digits: &str| u64::from_str_radix(digits, 16).ok();
    let halves = if let Value::Text(text) = value { text.split_once('/') } else { None };
    let lsn = halves.and_then(|(high, low)| Some(Lsn((half(high)? << 32) | half(low)?)));
    lsn.ok_or_else(|| Failure::Violation(format!("{value:?} is not an LSN")))
}

/// Reads up to the end of the stream, which must have the first `acknowledged` transactions.
pub async fn peek_all(subscription: &Subscription, client: &mut Client, acknowledged: usize) -> Verdict {
    let known = subscription.position();
    call(subscription, client, "peek", "NULL, NULL").await?.reach(known)?;
    subscription.catch_up(acknowledged);
    Ok(())
}

/// Reads with the SQL functions, and then confirms with them.
pub async fn poll(subscription: &Subscription, client: &mut Client, acknowledged: usize, rng: &mut Rng) -> Verdict {
    if rng.chance(700) {
        peek_all(subscription, client, acknowledged).await?;
    } else {
        call(subscription, client, "peek", &format!("NULL, {}", rng.between(1, 30))).await?;
    }
    let position = subscription.draw_position(rng);
    subscription.release(position);
    if rng.chance(300) {
        call(subscription, client, "get", &format!("'{position}', NULL")).await?;
    } else {
        let function = format!("pg_replication_slot_advance('{}', '{position}')", subscription.name);
        client.query(&format!("SELECT 1 FROM {function}")).await?;
    }
    subscription.confirm(position);
    Ok(())
}

/// Calls a function that returns changes. `limits` are its arguments for the last LSN and the number of rows.
async fn call<'a>(
    subscription: &'a Subscription,
    client: &mut Client,
    verb: &str,
    limits: &str,
) -> Verdict<Receiver<'a>> {
    let options: String = subscription.options().iter().map(|(name, value)| format!(", '{name}', '{value}'")).collect();
    let function = format!("pg_logical_slot_{verb}_binary_changes('{}', {limits}{options})", subscription.name);
    let mut receiver = subscription.receiver(Lsn(0));
    let rows = client.query(&format!("SELECT lsn::text, data FROM {function}")).await?;
    for row in &rows {
        let Value::Bytea(data) = &row[1] else { return Err(Failure::Violation(format!("{function} returns {row:?}"))) };
        receiver.receive(parse_lsn(&row[0])?, data)?;
    }
    receiver.finish().map(|()| receiver)
}

/// Follows the slot through a replication connection for some time.
pub async fn stream(subscription: &Subscription, mut connection: Client, rng: &mut Rng) -> Verdict {
    let Lsn(position) = subscription.draw_position(rng);
    // From zero, the slot begins at its confirmed position.
    let from = Lsn(one_of(rng, &[0, 0, position, position + 1]));
    let options: Vec<_> = subscription.options().iter().map(|(name, value)| format!("{name} '{value}'")).collect();
    let options = if options.is_empty() { String::new() } else { format!("({})", options.join(", ")) };
    let command = format!("START_REPLICATION SLOT {} LOGICAL {from} {options}", subscription.name);
    let mut receiver = subscription.receiver(from);
    let ReplicationReply::Stream(OutputStream { mut batches, sender, .. }) = connection.replicate(&command).await?
    else {
        return Err(Failure::Violation(format!("{command} returns no stream")));
    };
    // A slow consumer has flushed less than it has received.
    let flush_share = one_of(rng, &[0, 300, 1000, 1000]);
    let mut flushed = Lsn(0);
    let mut confirming = sender.confirm_continuously();
    let mut ended = pin!(tokio::time::sleep(millis_between(rng, 100, 6000)));
    loop {
        let batch = tokio::select! {
            biased;
            () = &mut ended => break,
            error = &mut confirming => return Err(error.into()),
            batch = batches.try_next() => batch?,
        };
        let batch = batch.ok_or_else(|| Failure::Violation(format!("the stream of {command} has ended")))?;
        for message in &batch.messages {
            receiver.receive(message.lsn, &message.data)?;
        }
        receiver.reach(batch.end)?;
        // Clients also report positions within a transaction, which must not confirm that transaction.
        let last = batch.messages.iter().rfind(|message| !message.is_preamble).map(|message| message.lsn);
        if rng.chance(flush_share) {
            flushed = last.filter(|_| rng.chance(500)).unwrap_or(batch.end);
            subscription.release(flushed);
        }
        sender.receive(Feedback { written: batch.end, flushed, applied: flushed, sent_at: 0 });
    }
    drop(confirming);
    drop(batches);
    probes::rare("workload slots: a replication connection has followed a slot");
    // Otherwise the connection breaks, and the slot is released in the background.
    if rng.chance(700) {
        sender.finish().await?;
    }
    Ok(())
}
