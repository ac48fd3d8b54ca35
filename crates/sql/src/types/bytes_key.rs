//! The comparison key of a byte string.

/// Appends the key of a byte string: each zero byte is followed by 255, and two zero bytes end the key.
pub(super) fn append_bytes_key(mut bytes: &[u8], out: &mut Vec<u8>) {
    out.reserve(bytes.len() + 2);
    while let Some(zero) = memchr::memchr(0, bytes) {
        out.extend_from_slice(&bytes[..=zero]);
        out.push(u8::MAX);
        bytes = &bytes[zero + 1..];
    }
    out.extend_from_slice(bytes);
    out.extend_from_slice(&[0, 0]);
}
