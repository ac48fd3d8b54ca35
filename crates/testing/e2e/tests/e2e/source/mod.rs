//! Checks of the source code. They start no server.

mod default_methods;
mod defects;
mod error_texts;
mod files;
mod invariants;
mod layering;
mod packed_bindings;
mod rotation;
mod unread_syntax;
