//! The encoding of a task's logical plan.
//!
//! Invariant: a decoded plan has the same operators, expressions and schemas, except that its scans read views. A plan
//! with any detail that the encoding lacks is rejected.

mod builtins;
mod constants;
mod decoder;
mod encoder;
mod message;
#[cfg(test)]
mod tests;

pub(super) use decoder::decode;
pub(super) use encoder::{can_encode, encode};

use datafusion_common::config::ParquetOptions;
use std::sync::LazyLock;

/// The version of the messages of distributed queries. Increase it if an encoding or the meaning of a function changes.
const VERSION: u32 = 11;

/// Returns the text that two nodes must share to run each other's plans. Hashes can depend on the architecture.
pub(crate) fn plan_format() -> String {
    static FORMAT: LazyLock<String> = LazyLock::new(|| {
        // Only this option reveals DataFusion's version without its umbrella crate.
        let datafusion = ParquetOptions::default().created_by;
        let datafusion = datafusion.trim_start_matches("datafusion version ");
        format!("{VERSION}/{}/{datafusion}/{}", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH)
    });
    FORMAT.clone()
}
