//! Compares and merges versions of the catalog, and chooses the format in which they are stored.

mod copies;
mod delta;
mod footprint;
pub(super) mod format;
mod merge;

pub use delta::CatalogDelta;
pub use footprint::{DdlLock, DdlScope, Footprint};
