//! The channel binding `tls-server-end-point` (RFC 5929), which ties a SCRAM exchange to the server's certificate.
//!
//! Invariant: a certificate has no binding unless its signature algorithm names a known hash function.

use ring::digest::{SHA256, SHA384, SHA512, digest};

use crate::der::split_element;

/// Returns the channel binding data of a certificate in DER format.
pub fn channel_binding(certificate: &[u8]) -> Option<Vec<u8>> {
    let (fields, _) = split_element(certificate)?;
    let (_signed_part, rest) = split_element(fields)?;
    let (algorithm, _) = split_element(rest)?;
    let (identifier, _) = split_element(algorithm)?;
    let rsa = identifier.strip_prefix(b"\x2a\x86\x48\x86\xf7\x0d\x01\x01");
    let ecdsa = identifier.strip_prefix(b"\x2a\x86\x48\xce\x3d\x04");
    let hash = match (rsa, ecdsa) {
        // SHA-256 also replaces MD5 and SHA-1.
        (Some([4 | 5 | 11]), _) | (_, Some([1] | [3, 2])) => &SHA256,
        (Some([12]), _) | (_, Some([3, 3])) => &SHA384,
        (Some([13]), _) | (_, Some([3, 4])) => &SHA512,
        _ => return None,
    };
    Some(digest(hash, certificate).as_ref().to_vec())
}
