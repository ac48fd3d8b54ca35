//! Buffers events for a topic on an external broker. The transaction holds the events so that a rollback to a savepoint
//! can discard them. The caller that commits removes them from the buffer and sends them.
//!
//! Invariant: all events belong to one topic, and a transaction cannot commit while it still holds any.

use atoll_model::{Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::site::RowChange;
use std::sync::Arc;

/// Maximum memory for buffered events, in bytes.
const MAX_BUFFERED_BYTES: usize = 256 << 20;

#[derive(Default)]
pub(crate) struct BrokerEventBuffer {
    topic: Option<Arc<Table>>,
    events: Vec<Row>,
    bytes: usize,
}

fn size(event: &Row) -> usize {
    event.iter().map(Value::size).sum()
}

impl BrokerEventBuffer {
    pub(crate) fn add(&mut self, topic: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        for change in changes {
            let RowChange::Insert(event) = change else {
                return Err(Error::internal("events for a broker can only be inserted"));
            };
            if self.events.is_empty() {
                self.topic = Some(topic.clone());
            } else if self.topic.as_ref().is_some_and(|other| other.id != topic.id) {
                return Err(Error::unsupported("a transaction cannot send events to more than one broker topic"));
            }
            if self.bytes > MAX_BUFFERED_BYTES {
                let message =
                    format!("transaction exceeds the limit of {} MB of events for a broker", MAX_BUFFERED_BYTES >> 20);
                return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Commit more often."));
            }
            self.bytes += size(&event);
            self.events.push(event);
        }
        Ok(())
    }

    /// Returns the number of buffered events, for use as a savepoint.
    pub(crate) fn savepoint(&self) -> usize {
        self.events.len()
    }

    pub(crate) fn rollback_to(&mut self, savepoint: usize) {
        self.bytes -= self.events.iter().skip(savepoint).map(size).sum::<usize>();
        self.events.truncate(savepoint);
    }

    pub(crate) fn take(&mut self) -> Option<(Arc<Table>, Vec<Row>)> {
        let BrokerEventBuffer { topic, events, .. } = std::mem::take(self);
        topic.filter(|_| !events.is_empty()).map(|topic| (topic, events))
    }
}
