//! The laws of versions.
