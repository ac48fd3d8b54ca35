//! Checks of the source code. They start no server.

mod invariants;
mod layering;
mod unread_syntax;
