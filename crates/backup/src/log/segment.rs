//! The format of a segment: a sequence of frames, each a 32-bit length and an [envelope](crate::envelope).
//!
//! A frame holds a header and whole events, encoded with `postcard`. The first frame also has the positions of the
//! sequences.
//!
//! Invariant: a frame is verified before any of its events is returned. Its header names the segment, the frame's
//! position and whether it is the last, so frames cannot be exchanged or cut off unnoticed.

use super::{LogArchive, Segment, damaged, open_envelope};
use crate::{blocking, envelope};
use atoll_model::{Error, Result, probes};
use atoll_ports::change_log::{LogEvent, SequencePositions, Span, Stamp};
use atoll_ports::objects::ObjectBytes;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

const FORMAT: u32 = 1;

/// The size of the events after which a frame ends.
const FRAME_BYTES: usize = 512 << 10;

type EncodedEvents = BoxStream<'static, Result<LogEvent<Vec<u8>>>>;

#[derive(Serialize, Deserialize)]
struct FrameHeader {
    log: Stamp,
    span: Span,
    index: u64,
    is_last: bool,
    sequences: SequencePositions,
}

fn append(value: &impl Serialize, mut out: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, &mut out)
        .map_err(|error| Error::internal(format!("could not encode a segment: {error}")))?;
    Ok(out)
}

/// Returns the bytes of a segment.
pub(super) fn encode(log: Stamp, span: Span, sequences: SequencePositions, events: EncodedEvents) -> ObjectBytes {
    stream::try_unfold((FrameHeader { log, span, index: 0, is_last: false, sequences }, events), next_frame).boxed()
}

async fn next_frame(state: (FrameHeader, EncodedEvents)) -> Result<Option<(Bytes, (FrameHeader, EncodedEvents))>> {
    let (mut header, mut events) = state;
    let mut body = vec![];
    if header.is_last {
        return Ok(None);
    }
    let frame_bytes = probes::threshold("backup: bytes of a frame", 128, FRAME_BYTES);
    while body.len() < frame_bytes && !header.is_last {
        match events.try_next().await? {
            Some(LogEvent::Change(encoded)) => {
                body = append(&LogEvent::Change(()), body)?;
                body.extend(encoded);
            }
            Some(event) => body = append(&event, body)?,
            None => header.is_last = true,
        }
    }
    let payload = [append(&header, vec![])?, body].concat();
    let sealed = blocking(move || envelope::seal(FORMAT, &payload)).await?;
    let length = u32::try_from(sealed.len()).map_err(|_| Error::internal("a frame of the change log is too large"))?;
    metrics::counter!("atoll_change_log_archived_bytes_total").increment(u64::from(length));
    header.index += 1;
    header.sequences.clear();
    Ok(Some(([&length.to_le_bytes()[..], &sealed].concat().into(), (header, events))))
}

/// Decodes the content of a frame.
fn decode(payload: &[u8]) -> Result<(FrameHeader, VecDeque<LogEvent>), Box<dyn std::error::Error>> {
    let (header, mut rest) = postcard::take_from_bytes::<FrameHeader>(payload)?;
    let mut events = VecDeque::new();
    while !rest.is_empty() {
        let (event, remaining) = postcard::take_from_bytes(rest)?;
        events.push_back(event);
        rest = remaining;
    }
    Ok((header, events))
}

/// Reads one segment.
pub(super) struct SegmentReader {
    archive: LogArchive,
    pub(super) segment: Segment,
    /// The number of bytes that have been fetched, and those of them that have not been decoded.
    fetched: u64,
    buffer: BytesMut,
    /// The position of the next frame, or `None` after the last.
    next_frame: Option<u64>,
    events: VecDeque<LogEvent>,
}

impl SegmentReader {
    pub(super) fn new(archive: LogArchive, segment: Segment) -> Self {
        let (fetched, buffer, events) = Default::default();
        SegmentReader { archive, segment, fetched, buffer, next_frame: Some(0), events }
    }

    /// Fetches the whole segment. After a failure, [`SegmentReader::next`] fetches the rest or reports the error.
    pub(super) async fn prefetch(mut self) -> Self {
        let name = self.archive.segment_name(self.segment.span);
        let end = self.segment.bytes;
        let _ = self.fetch(&name, end).await;
        self
    }

    async fn fetch(&mut self, name: &str, end: u64) -> Result<()> {
        let mut chunks = self.archive.store.read(name, self.fetched..end).await?;
        while let Some(chunk) = chunks.try_next().await? {
            self.fetched += chunk.len() as u64;
            self.buffer.extend_from_slice(&chunk);
        }
        Ok(())
    }

    /// Returns the next event. The first call also updates `sequences`.
    pub(super) async fn next(&mut self, sequences: &mut SequencePositions) -> Result<Option<LogEvent>> {
        while self.events.is_empty()
            && let Some(index) = self.next_frame
        {
            sequences.extend(Box::pin(self.read_frame(index)).await?);
        }
        Ok(self.events.pop_front())
    }

    async fn read_frame(&mut self, index: u64) -> Result<SequencePositions> {
        let name = self.archive.segment_name(self.segment.span);
        let length = self.take(&name, size_of::<u32>()).await?.get_u32_le();
        let sealed = self.take(&name, length as usize).await?;
        let object = name.clone();
        let frame = move || decode(&open_envelope(&object, FORMAT, &sealed)?).map_err(|error| damaged(&object, error));
        let (header, events) = blocking(frame).await?;
        if (header.log, header.span, header.index) != (self.archive.log, self.segment.span, index) {
            return Err(damaged(&name, "it has the content of another object"));
        }
        if header.is_last && (self.fetched < self.segment.bytes || !self.buffer.is_empty()) {
            return Err(damaged(&name, "it is too long"));
        }
        (self.events, self.next_frame) = (events, (!header.is_last).then_some(index + 1));
        Ok(header.sequences)
    }

    /// Returns the next bytes. They are fetched in ranges, so that a slow caller holds no request open.
    async fn take(&mut self, name: &str, length: usize) -> Result<BytesMut> {
        let missing = length.saturating_sub(self.buffer.len()) as u64;
        if missing > 0 && self.fetched + missing <= self.segment.bytes {
            let end = self.segment.bytes.min(self.fetched + missing + 8 * FRAME_BYTES as u64);
            self.fetch(name, end).await?;
        }
        if self.buffer.len() < length {
            Err(damaged(name, "it is too short"))
        } else {
            Ok(self.buffer.split_to(length))
        }
    }
}
