//! LISTEN, UNLISTEN and NOTIFY. The transaction holds them until it commits.

use super::SessionView;
use atoll_model::{Error, Result};
use atoll_ports::mailbox::{Channel, ChannelCommand, Notification};
use std::sync::Arc;

/// PostgreSQL's limits, in bytes.
const MAX_CHANNEL_BYTES: usize = 63;
const MAX_PAYLOAD_BYTES: usize = 7999;

fn channel(view: &SessionView, name: &str) -> Channel {
    Channel { database: view.settings.identity().database.0, name: name.to_owned() }
}

pub(crate) fn listen(view: &SessionView, name: &str) -> Result<()> {
    view.txn.queue_channel_command(ChannelCommand::Listen(view.session.mailbox.clone(), channel(view, name)))
}

pub(crate) fn unlisten(view: &SessionView, name: Option<&str>) -> Result<()> {
    let channel = name.map(|name| channel(view, name));
    view.txn.queue_channel_command(ChannelCommand::Unlisten(view.session.mailbox.clone(), channel))
}

pub(crate) fn notify(view: &SessionView, name: &str, payload: &str) -> Result<()> {
    let invalid = |message| Err(Error::invalid_value(message));
    if name.is_empty() {
        return invalid("channel name cannot be empty");
    }
    if name.len() > MAX_CHANNEL_BYTES {
        return invalid("channel name too long");
    }
    if payload.len() > MAX_PAYLOAD_BYTES {
        return invalid("payload string too long");
    }
    let notification =
        Notification { channel: channel(view, name), payload: payload.to_owned(), sender: view.session.process_id };
    view.txn.queue_channel_command(ChannelCommand::Notify(Arc::new(notification)))
}
