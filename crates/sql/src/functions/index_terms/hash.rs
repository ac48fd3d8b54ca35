//! The hash by which long values become short terms.

/// An FNV-1a hash of byte strings.
#[derive(Clone, Copy)]
pub(super) struct Hash(u64);

impl Hash {
    pub(super) const EMPTY: Hash = Hash(0xcbf2_9ce4_8422_2325);

    pub(super) fn with(self, bytes: &[u8]) -> Hash {
        let terminated = bytes.iter().chain(&[0xff]);
        Hash(terminated.fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)))
    }

    pub(super) fn bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }

    pub(super) fn term(self) -> String {
        self.bytes().iter().map(|byte| char::from(byte & 0x7f)).collect()
    }
}
