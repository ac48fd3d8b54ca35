//! Converts COPY data: from the client's lines to Arrow batches ([`Decoder`]), and from rows to lines (`encode`).
//! `import` and `export` add compression and Parquet.
//!
//! Invariants: decoding does not depend on how the client splits its data into messages. Encoded data decodes to the
//! same values with the same options.

mod binary;
mod builder;
mod decode;
pub(crate) mod encode;
pub(crate) mod export;
pub(crate) mod import;
mod parquet;
mod partitions;
#[cfg(test)]
mod tests;

pub use self::parquet::{ColumnKind, ParquetFile, ParquetRows};
pub use atoll_ports::dataset::Dataset;
pub use decode::{CopyError, Decoder};
pub use import::decompress;
pub use partitions::Partition;
