//! The encoding of messages between nodes and of a node's stored records: a version byte followed by `postcard`.
//!
//! Two releases run together during a rolling upgrade, and each release reads the previous one's records. Existing
//! encodings therefore never change, and new variants are added only at the end. The version byte is the oldest version
//! that can decode the value, so a node rejects only values that it cannot decode.
//!
//! Invariant: data of a later version is rejected, never misread.

use atoll_model::{Error, ErrorKind, Result};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The newest and the oldest supported format version. Release 0.5.0 has version 5, and 0.6.0 has version 6.
pub(crate) const VERSION: u8 = 6;
pub(crate) const MIN_VERSION: u8 = 1;

/// Encodes a value that every version can decode.
///
/// # Errors
/// Returns `Internal` if `postcard` cannot serialize the value.
pub(crate) fn encode(value: &impl Serialize) -> Result<Bytes> {
    encode_since(MIN_VERSION, value)
}

/// Encodes a value that uses a variant introduced in `version`.
///
/// # Errors
/// See [`encode`].
pub(crate) fn encode_since(version: u8, value: &impl Serialize) -> Result<Bytes> {
    let mut bytes = vec![version];
    postcard::to_extend(value, &mut bytes)
        .map_err(|error| Error::internal(format!("could not encode message: {error}")))?;
    Ok(bytes.into())
}

/// Decodes a value.
///
/// # Errors
/// Returns `NotSupported` for a later version, and `ProtocolViolation` for malformed data.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match bytes.split_first() {
        Some((MIN_VERSION..=VERSION, rest)) => postcard::from_bytes(rest)
            .map_err(|error| Error::new(ErrorKind::ProtocolViolation, format!("malformed message: {error}"))),
        Some((version, _)) => Err(Error::unsupported(format!(
            "message version {version} is not supported: this node supports versions {MIN_VERSION} to {VERSION}"
        ))
        .hint("Upgrade this node.")),
        None => Err(Error::new(ErrorKind::ProtocolViolation, "message is empty")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_later_versions_and_malformed_data() -> Result<()> {
        for version in MIN_VERSION..=VERSION {
            let bytes = encode_since(version, &("one", 2_u64))?;
            assert_eq!(decode::<(String, u64)>(&bytes)?, ("one".to_owned(), 2));
        }
        let bytes = encode(&("one", 2_u64))?;
        let try_decode = |bytes: &[u8]| decode::<(String, u64)>(bytes).map_err(|error| error.kind());
        assert_eq!(try_decode(&bytes[..3]), Err(ErrorKind::ProtocolViolation));
        assert_eq!(try_decode(&[]), Err(ErrorKind::ProtocolViolation));
        assert_eq!(try_decode(&[VERSION + 1, 0]), Err(ErrorKind::NotSupported));
        Ok(())
    }
}
