//! Receives the changes of a replication slot through PostgreSQL's streaming replication protocol.
//!
//! Invariant: the server learns only of positions that the subscriber has confirmed. It hears from the subscriber
//! regularly, even while that reads nothing.

use super::layout::quote;
use super::pgoutput;
use super::walsender::{Input, Output, WalSender};
use atoll_model::Result;
use atoll_ports::publisher::{Changes, Lsn, Message};
use atoll_ports::task;
use bytes::BufMut as _;
use futures::{StreamExt as _, stream};
use postgres_protocol::message::{backend, frontend};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum interval between status updates.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Starts to stream the transactions that commit at or after `from`. `publications` is a list of quoted names.
pub(super) async fn start(mut connection: WalSender, slot: &str, publications: &str, from: Lsn) -> Result<Changes> {
    // A configured timeout might be shorter than the interval.
    connection.execute("SET wal_sender_timeout = '60s'").await?;
    let options = format!("proto_version '1', publication_names '{}'", publications.replace('\'', "''"));
    connection.begin_stream(&format!("START_REPLICATION SLOT {} LOGICAL {from} ({options})", quote(slot))).await?;
    let WalSender { input, output } = connection;
    let (confirmed, positions) = watch::channel(from);
    task::spawn(report_status(output, positions));
    Ok(Changes { messages: stream::try_unfold(input, receive).boxed(), confirmed })
}

async fn receive(mut input: Input) -> Result<Option<(Message, Input)>> {
    let Some(backend::Message::CopyData(body)) = input.next().await? else { return Err(input.ended()) };
    Ok(Some((pgoutput::decode_streamed(body.data())?, input)))
}

/// Runs until the subscriber drops its sender, or the connection fails. The stream of messages reports a failure.
async fn report_status(mut output: Output, mut positions: watch::Receiver<Lsn>) {
    loop {
        let update = status_update(*positions.borrow_and_update());
        let sent = output.send(|out| frontend::CopyData::new(update.as_slice()).map(|data| data.write(out))).await;
        if sent.is_err() || matches!(tokio::time::timeout(STATUS_INTERVAL, positions.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

fn status_update(confirmed: Lsn) -> Vec<u8> {
    let mut update = vec![b'r'];
    // The positions that have been written, flushed and applied.
    for _ in 0..3 {
        update.put_u64(confirmed.0);
    }
    update.put_i64(pgoutput::current_time());
    // This requests a reply, which shows that an idle server is alive.
    update.put_u8(1);
    update
}
