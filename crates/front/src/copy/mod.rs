//! Converts COPY data: from the client's lines to Arrow batches ([`Decoder`]), and from rows to lines (`encode`).
//!
//! Invariants: decoding does not depend on how the client splits its data into messages. Encoded data decodes to the
//! same values with the same options.

mod binary;
mod builder;
mod decode;
pub(crate) mod encode;
#[cfg(test)]
mod tests;

pub use decode::{CopyError, Decoder};
