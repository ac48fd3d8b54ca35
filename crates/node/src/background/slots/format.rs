//! The bytes of the change stream, and their division into chunks. No I/O.
//!
//! A transaction is a [`Header`] and its entries, each preceded by its length. A length of zero is the commit.
//!
//! Invariant: a chunk has either whole transactions or a part of only one.

use atoll_model::{invariant, probes};
use atoll_ports::change_log::Stamp;
use bytes::{Buf, BufMut as _};

/// The largest size of a chunk.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) const HEADER_BYTES: usize = 48;
pub(super) const LENGTH_BYTES: usize = 8;

/// Returns the size at which a chunk ends. A header always fits in one.
pub(super) fn chunk_bytes() -> usize {
    probes::threshold("slots: bytes of a chunk", 512, CHUNK_BYTES)
}

/// The start of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// The size of the transaction, including the header.
    pub(super) length: u64,
    pub(super) xid: u32,
    pub(super) stamp: Stamp,
    /// The stamps of the catalogs before and after the transaction.
    pub(super) old_catalog: Stamp,
    pub(super) new_catalog: Stamp,
}

impl Header {
    /// Returns the position of the commit, for a transaction that starts at `begin`.
    pub(super) fn commit_lsn(&self, begin: u64) -> u64 {
        begin + self.length - LENGTH_BYTES as u64
    }

    fn write(&self, mut out: &mut [u8]) {
        out.put_u64(self.length);
        out.put_u32(self.xid);
        for stamp in [self.stamp, self.old_catalog, self.new_catalog] {
            out.put_u32(stamp.run);
            out.put_i64(stamp.time);
        }
    }

    /// Reads [`HEADER_BYTES`] bytes.
    pub(super) fn read(bytes: &mut impl Buf) -> Header {
        let length = bytes.get_u64();
        let xid = bytes.get_u32();
        let mut stamp = || Stamp { run: bytes.get_u32(), time: bytes.get_i64() };
        Header { length, xid, stamp: stamp(), old_catalog: stamp(), new_catalog: stamp() }
    }
}

/// A part of the stream.
#[derive(Debug)]
pub(super) struct Chunk {
    /// The LSN after its last byte.
    pub(super) end: u64,
    /// The start of the transaction to which its first byte belongs. A chunk begins there.
    pub(super) restart: u64,
    /// A stamp before all its transactions.
    pub(super) after: Stamp,
    pub(super) body: Vec<u8>,
}

/// Divides transactions into chunks. It holds at most three, besides those that are ready.
pub(super) struct Chunker {
    after: Stamp,
    /// The LSN of the buffer's first byte.
    start: u64,
    buffer: Vec<u8>,
    /// The start of the open transaction.
    begin: Option<u64>,
    /// The first chunk of a long transaction, whose header is complete only at the commit.
    first: Option<Chunk>,
    /// The complete chunks, in no particular order.
    pub(super) ready: Vec<Chunk>,
}

impl Chunker {
    /// Continues a stream that ends at `start`, and has the transactions up to `after`.
    pub(super) fn new(start: u64, after: Stamp) -> Chunker {
        Chunker { after, start, buffer: vec![], begin: None, first: None, ready: vec![] }
    }

    pub(super) fn end(&self) -> u64 {
        self.start + self.buffer.len() as u64
    }

    /// Adds an entry, which must not be empty. The first one opens a transaction.
    pub(super) fn push(&mut self, entry: &[u8]) {
        invariant!(!entry.is_empty(), "no entry can be taken for a commit");
        let begin = self.begin.unwrap_or_else(|| self.end());
        if self.begin.replace(begin).is_none() {
            self.extend(begin, &[0; HEADER_BYTES]);
        }
        self.extend(begin, &(entry.len() as u64).to_be_bytes());
        self.extend(begin, entry);
    }

    /// Ends the open transaction, if there is one, and sets the length in its header.
    pub(super) fn commit(&mut self, header: Header) {
        let Some(begin) = self.begin.take() else { return };
        self.extend(begin, &[0; LENGTH_BYTES]);
        let header = Header { length: self.end() - begin, ..header };
        match self.first.take() {
            Some(mut first) => {
                probes::rare("slots: a transaction spans several chunks");
                header.write(&mut first.body);
                self.ready.push(first);
                self.flush(begin);
            }
            None => header.write(&mut self.buffer[(begin - self.start) as usize..]),
        }
    }

    /// Returns the remaining chunks.
    pub(super) fn finish(mut self) -> Vec<Chunk> {
        assert!(self.begin.is_none(), "the stream ends within a transaction");
        self.flush(self.start);
        self.ready
    }

    fn extend(&mut self, begin: u64, bytes: &[u8]) {
        let chunk_bytes = chunk_bytes();
        for part in bytes.chunks(chunk_bytes) {
            self.buffer.extend_from_slice(part);
            if self.buffer.len() >= chunk_bytes && begin > self.start {
                let earlier = self.cut((begin - self.start) as usize, self.start);
                self.ready.push(earlier);
            }
            if self.buffer.len() >= chunk_bytes {
                let has_header = begin == self.start;
                let chunk = self.cut(chunk_bytes, begin);
                if has_header {
                    self.first = Some(chunk);
                } else {
                    self.ready.push(chunk);
                }
            }
        }
    }

    fn flush(&mut self, restart: u64) {
        if !self.buffer.is_empty() {
            let chunk = self.cut(self.buffer.len(), restart);
            self.ready.push(chunk);
        }
    }

    fn cut(&mut self, length: usize, restart: u64) -> Chunk {
        let rest = self.buffer.split_off(length);
        self.start += length as u64;
        Chunk { end: self.start, restart, after: self.after, body: std::mem::replace(&mut self.buffer, rest) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_chunk_leads_to_the_start_of_its_transaction() {
        const START: u64 = 1000;
        // Alone, a transaction with this entry fills one chunk exactly.
        const FULL: usize = CHUNK_BYTES - HEADER_BYTES - 2 * LENGTH_BYTES;
        let transactions: [&[usize]; 9] =
            [&[5], &[], &[FULL], &[FULL - 1], &[7, 3 * CHUNK_BYTES, 1], &[FULL + 1], &[FULL - 20], &[9], &[100, 100]];
        let header = |xid: usize| Header { xid: xid as u32, stamp: Stamp { run: 1, time: 2 }, ..Header::default() };
        let mut chunker = Chunker::new(START, Stamp::default());
        for (xid, sizes) in transactions.iter().enumerate() {
            sizes.iter().for_each(|size| chunker.push(&vec![xid as u8; *size]));
            chunker.commit(header(xid));
        }
        let mut chunks = chunker.finish();
        chunks.sort_by_key(|chunk| chunk.end);
        let stream = Vec::from_iter(chunks.iter().map(|chunk| chunk.body.as_slice())).concat();
        let mut rest = stream.as_slice();
        let mut begins = vec![];
        for (xid, sizes) in transactions.iter().enumerate().filter(|(_, sizes)| !sizes.is_empty()) {
            let before = rest.len();
            begins.push(START + (stream.len() - before) as u64);
            let read = Header::read(&mut rest);
            for size in sizes.iter().chain(&[0]) {
                assert_eq!(rest.get_u64(), *size as u64);
                assert!(rest.copy_to_bytes(*size) == vec![xid as u8; *size]);
            }
            assert_eq!(read, Header { length: (before - rest.len()) as u64, ..header(xid) });
        }
        assert!(rest.is_empty());
        let mut starts = vec![START];
        for chunk in &chunks {
            let start = chunk.end - chunk.body.len() as u64;
            assert_eq!(starts.last(), Some(&start));
            assert_eq!(begins.iter().rfind(|begin| **begin <= start), Some(&chunk.restart));
            assert!(starts.contains(&chunk.restart) && chunk.body.len() <= CHUNK_BYTES);
            starts.push(chunk.end);
        }
    }
}
