//! The limits on the length of identifiers and on the nesting of statements.

/// The greatest length of an identifier or operator in bytes.
pub const MAX_NAME_BYTES: usize = 63;

/// The greatest depth of a syntax tree, counted in expressions, queries, joins and grouping sets. Parentheses add no
/// depth, but their nesting has the same limit.
pub const MAX_DEPTH: usize = 2000;

/// Returns the longest prefix of `name` that fits into an identifier.
pub fn truncate_identifier(name: &str) -> &str {
    &name[..name.floor_char_boundary(MAX_NAME_BYTES)]
}
