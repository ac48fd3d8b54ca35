//! Checks the password of a role that has only PostgreSQL's MD5 hash, from which no SCRAM verifier can be derived.

use atoll_ports::scram::{constant_time_eq, hash as sha256};
use md5::{Digest as _, Md5};

const PREFIX: &str = "md5";

/// Returns true if `hash` is that of a user's password.
pub(crate) fn accepts_password(hash: &str, user: &str, password: &str) -> bool {
    are_equal(hash, &salted(password, user.as_bytes()))
}

/// Returns true if a client's response to the challenge `salt` proves that it can compute `hash`.
pub(crate) fn accepts_response(hash: &str, salt: &[u8], response: &str) -> bool {
    hash.strip_prefix(PREFIX).is_some_and(|digest| are_equal(response, &salted(digest, salt)))
}

fn salted(text: &str, salt: &[u8]) -> String {
    let digest = Md5::digest([text.as_bytes(), salt].concat());
    let digits: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{PREFIX}{digits}")
}

fn are_equal(a: &str, b: &str) -> bool {
    constant_time_eq(&sha256(a.as_bytes()), &sha256(b.as_bytes()))
}
