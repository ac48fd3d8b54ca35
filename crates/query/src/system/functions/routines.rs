//! The built-in functions that run statements. The session runs them like user-defined routines.
//!
//! Invariant: none of them is behind an operator or a cast, because only a call by name is bound as a routine.

use atoll_sql::catalog::Function;

/// Returns true for the functions on large objects, except those that use the server's files.
pub fn uses_large_objects(function: &Function) -> bool {
    function.implementation.starts_with("be_lo") && !matches!(function.name, "lo_import" | "lo_export")
}

/// Returns true if a built-in function runs statements.
pub fn is_routine(function: &Function) -> bool {
    uses_large_objects(function)
}
