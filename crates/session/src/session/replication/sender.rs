//! Decodes a slot for `START_REPLICATION`, and follows the client's feedback.
//!
//! Invariant: the slot advances only to positions that the client has reported as flushed.

use crate::statement::slots;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, clock, probes};
use atoll_ports::replication::{Feedback, OutputBatch, Sender, SenderState};
use atoll_ports::session::Canceller;
use atoll_ports::slots::{Lsn, Slot, SlotEvent, SlotEvents};
use atoll_query::decoding::Decoder;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The size from which a batch is sent although more events are ready.
const BATCH_BYTES: usize = 64 << 10;
/// The number of events after which that also happens, because filters may leave few messages.
const BATCH_EVENTS: usize = 4096;
/// The least time between two confirmations, each of which is a replicated write.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
/// The number of commits whose times are kept to measure the lag.
const MAX_SAMPLES: usize = 1024;

/// The end and the time of some commits that the client has not fully reported, in order.
type Samples = Mutex<VecDeque<(Lsn, i64)>>;

pub(super) struct SlotSender {
    slot: Arc<dyn Slot>,
    pub(super) state: Arc<Mutex<SenderState>>,
    samples: Arc<Samples>,
    has_feedback: Notify,
    /// Stops the decoder, whose task cannot be aborted while it evaluates a row filter.
    canceller: Arc<Canceller>,
}

impl Drop for SlotSender {
    fn drop(&mut self) {
        self.canceller.cancel();
    }
}

impl SlotSender {
    pub(super) fn new(slot: Arc<dyn Slot>, start: Lsn, canceller: Arc<Canceller>) -> Self {
        let state = SenderState { has_caught_up: false, sent: start, feedback: None, lags: [None; 3] };
        SlotSender {
            slot,
            state: Arc::new(Mutex::new(state)),
            samples: Arc::default(),
            has_feedback: Notify::new(),
            canceller,
        }
    }

    pub(super) fn batches(&self, decoder: Decoder, events: SlotEvents) -> BoxStream<'static, Result<OutputBatch>> {
        let reader = Reader { decoder, events, state: self.state.clone(), samples: self.samples.clone() };
        stream::try_unfold(
            reader,
            |mut reader| async move { reader.next_batch().await.map(|batch| Some((batch, reader))) },
        )
        .boxed()
    }

    async fn confirm(&self) -> Result<()> {
        let flushed = self.state.lock().feedback.map(|feedback| feedback.flushed);
        match flushed.filter(|flushed| *flushed > self.slot.confirmed()) {
            Some(flushed) => self.slot.confirm(flushed).await,
            None => Ok(()),
        }
    }
}

#[dyn_async]
impl Sender for SlotSender {
    fn receive(&self, feedback: Feedback) {
        let positions = |feedback: Feedback| [feedback.written, feedback.flushed, feedback.applied];
        let mut samples = self.samples.lock();
        let mut state = self.state.lock();
        let before = state.feedback.replace(feedback).map_or([Lsn(0); 3], positions);
        for (index, position) in positions(feedback).into_iter().enumerate() {
            let passed = samples.iter().rfind(|(end, _)| before[index] < *end && *end <= position);
            if let Some((_, committed_at)) = passed {
                state.lags[index] = Some((clock::now() - committed_at).max(0));
            } else if position >= state.sent {
                state.lags[index] = None;
            }
        }
        samples.retain(|(end, _)| *end > feedback.flushed);
        self.has_feedback.notify_one();
    }

    async fn confirm_continuously(&self) -> Error {
        loop {
            self.has_feedback.notified().await;
            if let Err(error) = self.confirm().await {
                return error;
            }
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        }
    }

    async fn finish(&self) -> Result<()> {
        let confirmed = self.confirm().await;
        slots::release(&*self.slot).await.and(confirmed)
    }
}

/// The source of the batches.
struct Reader {
    decoder: Decoder,
    events: SlotEvents,
    state: Arc<Mutex<SenderState>>,
    samples: Arc<Samples>,
}

impl Reader {
    /// Waits for an event, and decodes it together with those that are ready.
    async fn next_batch(&mut self) -> Result<OutputBatch> {
        let end = self.state.lock().sent;
        let mut batch = OutputBatch { messages: Vec::new(), warnings: Vec::new(), end };
        let mut bytes = 0;
        let mut sample = None;
        let mut has_caught_up = false;
        let mut event = slots::next_event(&mut self.events).await?;
        let most_events = probes::threshold("slots: events of a batch", 1, BATCH_EVENTS);
        for count in 1..=most_events {
            let known = batch.messages.len();
            self.decoder.decode(&event, &mut batch.messages)?;
            bytes += batch.messages[known..].iter().map(|message| message.data.len()).sum::<usize>();
            batch.end = slots::position_after(&event).map_or(batch.end, |position| position.max(batch.end));
            has_caught_up |= matches!(event, SlotEvent::Progress(_));
            if let SlotEvent::Commit(transaction) = &event {
                sample = Some((transaction.end_lsn, transaction.committed_at));
            }
            if bytes >= BATCH_BYTES || count == most_events {
                break;
            }
            let Some(ready) = slots::next_event(&mut self.events).now_or_never() else { break };
            event = ready?;
        }
        batch.warnings.extend(self.decoder.take_warnings());
        let mut samples = self.samples.lock();
        if samples.len() >= MAX_SAMPLES {
            samples.pop_back();
        }
        samples.extend(sample);
        let mut state = self.state.lock();
        state.sent = batch.end;
        state.has_caught_up |= has_caught_up;
        Ok(batch)
    }
}
