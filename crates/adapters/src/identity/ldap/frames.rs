//! Reads the messages of an LDAP server, and bounds their size and nesting.
//!
//! `ldap3` buffers a message of any size and parses it recursively, so it receives only messages that have passed here.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The entries of a search have a depth of five.
const MAX_DEPTH: usize = 16;
const SEQUENCE: u8 = 0x30;
/// The bit of a tag that marks an element which contains others.
const CONSTRUCTED: u8 = 0x20;
/// The bit of a length that makes its other bits count the bytes of the actual length.
const LONG_FORM: u8 = 0x80;
const MAX_LENGTH_BYTES: usize = 4;

/// Reads exactly one message, which may have at most `limit` bytes.
pub(super) async fn read_message<R: AsyncRead + Unpin>(stream: &mut R, limit: usize) -> io::Result<Vec<u8>> {
    let mut message = vec![0; 2];
    stream.read_exact(&mut message).await?;
    if message[0] != SEQUENCE {
        return Err(malformed());
    }
    message.resize(2 + length_bytes(message[1]).ok_or_else(malformed)?, 0);
    stream.read_exact(&mut message[2..]).await?;
    let (start, end) = content_range(&message, 0).ok_or_else(malformed)?;
    if end > limit {
        return Err(io::Error::other("the response is too large"));
    }
    message.resize(end, 0);
    stream.read_exact(&mut message[start..]).await?;
    if is_well_nested(&message) { Ok(message) } else { Err(malformed()) }
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("the response is not valid LDAP")
}

/// Returns the number of bytes that follow the first byte of a length. LDAP forbids the indefinite form.
fn length_bytes(first: u8) -> Option<usize> {
    if first & LONG_FORM == 0 {
        return Some(0);
    }
    Some(usize::from(first & !LONG_FORM)).filter(|count| (1..=MAX_LENGTH_BYTES).contains(count))
}

/// Returns the start and the end of the content of the element at `offset`.
fn content_range(message: &[u8], offset: usize) -> Option<(usize, usize)> {
    let first = *message.get(offset + 1)?;
    let start = offset + 2 + length_bytes(first)?;
    let length = match message.get(offset + 2..start)? {
        [] => usize::from(first),
        bytes => bytes.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte)),
    };
    Some((start, start.checked_add(length)?))
}

/// Returns true if each element ends within its parent, and none is too deep.
fn is_well_nested(message: &[u8]) -> bool {
    let mut ends = vec![message.len()];
    let mut offset = 0;
    while let Some(&parent_end) = ends.last() {
        if offset == parent_end {
            ends.pop();
            continue;
        }
        let Some((start, end)) = content_range(message, offset) else { return false };
        if end > parent_end || ends.len() > MAX_DEPTH {
            return false;
        }
        if message[offset] & CONSTRUCTED == 0 {
            offset = end;
        } else {
            ends.push(end);
            offset = start;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::{MAX_DEPTH, SEQUENCE, read_message};

    /// A successful bind, with a long form of the length as Active Directory writes it.
    const RESPONSE: &[u8] = b"\x30\x84\0\0\0\x0c\x02\x01\x01\x61\x07\x0a\x01\0\x04\0\x04\0";

    fn read(mut bytes: &[u8], limit: usize) -> Option<Vec<u8>> {
        block_on(read_message(&mut bytes, limit)).ok()
    }

    #[test]
    fn reads_one_message_within_the_limits() {
        assert_eq!(read(&RESPONSE.repeat(2), RESPONSE.len()).as_deref(), Some(RESPONSE));
        assert_eq!(read(RESPONSE, RESPONSE.len() - 1), None);
        assert_eq!(read(b"HTTP/1.1 400 Bad Request", 1000), None);
        let nested = |depth: usize| -> Vec<u8> { (0..depth).rev().flat_map(|i| [SEQUENCE, 2 * i as u8]).collect() };
        assert!(read(&nested(MAX_DEPTH), 1000).is_some());
        assert_eq!(read(&nested(MAX_DEPTH + 1), 1000), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(5000) })]

        #[test]
        fn accepted_messages_can_be_parsed(edits in prop::collection::vec((0..RESPONSE.len(), any::<u8>()), 1..3)) {
            let mut bytes = RESPONSE.to_vec();
            for (position, byte) in edits {
                bytes[position] = byte;
            }
            if let Some(message) = read(&bytes, 1000) {
                prop_assert!(ldap3::asn1::parse_tag(&message).is_ok_and(|(rest, _)| rest.is_empty()));
            }
        }
    }
}
