//! The syntax tree: statements as they were written, before names and types are resolved.
//!
//! Invariants:
//! - Identifiers are folded to lower case unless they were quoted, and truncated to 63 bytes.
//! - A tree from the parser is at most [`MAX_DEPTH`](super::limits::MAX_DEPTH) levels deep.
//! - Equality ignores positions, so two spellings of the same statement have equal trees.

#![allow(missing_docs, reason = "most fields and variants are named after the SQL that they represent")]

mod dml;
mod expr;
mod json;
mod query;
mod statement;

pub use dml::*;
pub use expr::*;
pub use json::*;
pub use query::*;
pub use statement::*;

/// An identifier. Short ones are stored without an allocation.
pub type Name = smol_str::SmolStr;

/// A byte offset in the parsed text. All positions compare equal.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position(pub u32);

impl PartialEq for Position {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Position {
    /// Converts the offset to the 1-based character position that errors report.
    pub fn in_characters(self, text: &str) -> u32 {
        text.char_indices().take_while(|(offset, _)| *offset < self.0 as usize).count() as u32 + 1
    }
}

/// An identifier with its position.
#[derive(Clone, PartialEq, Debug)]
pub struct Identifier {
    pub name: Name,
    pub position: Position,
}

/// A possibly qualified name of a table, function, type, operator or collation.
#[derive(Clone, PartialEq, Debug)]
pub struct QualifiedName {
    /// The database and schema, as far as they were written.
    pub qualifiers: Vec<Name>,
    pub name: Name,
    pub position: Position,
}

/// A type as written. The SQL standard's spellings are translated as in PostgreSQL: `double precision` is
/// `pg_catalog.float8`, and `char` is `pg_catalog.bpchar(1)` except before a string literal.
#[derive(Clone, PartialEq, Debug)]
pub struct TypeName {
    pub name: QualifiedName,
    /// The arguments in parentheses. For `interval`, these are PostgreSQL's field mask and the precision, if any.
    pub modifiers: Vec<Expr>,
    /// One entry for each pair of brackets, with its declared size.
    pub array_bounds: Vec<Option<i32>>,
    pub set_of: bool,
}
