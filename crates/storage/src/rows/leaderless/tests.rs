//! Copies in real stores.
