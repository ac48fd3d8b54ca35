//! Binds calls of functions, operators, aggregates and window functions, and chooses among their overloads.

pub(super) mod aggregate;
pub(super) mod call;
pub(super) mod candidates;
pub(super) mod extension;
pub(super) mod operator;
pub(super) mod overload;
mod polymorphic;
pub(super) mod routine;
pub(super) mod set_calls;
mod text_search;
pub(super) mod type_call;
pub(super) mod user_operators;
pub(super) mod window;
