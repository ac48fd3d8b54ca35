//! Splits data in the DER encoding, where its exact bytes matter.

/// Returns the contents of the first element, and the bytes after it.
pub(crate) fn split_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match bytes {
        [_, length @ 0..=0x7f, rest @ ..] => rest.split_at_checked(usize::from(*length)),
        [_, form @ 0x81..=0x83, rest @ ..] => {
            let (length, rest) = rest.split_at_checked(usize::from(*form & 0x7f))?;
            rest.split_at_checked(length.iter().fold(0_usize, |sum, byte| sum * 256 + usize::from(*byte)))
        }
        _ => None,
    }
}
