//! The serialized form of a plan.
//!
//! Invariant: no type is recursive, so deserializing uses a bounded stack.

use atoll_model::IndexId;
use atoll_ports::exchange::ViewToken;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of operators in a plan.
pub(super) const MAX_OPERATORS: usize = 1024;
/// Maximum nesting depth of an expression.
pub(super) const MAX_DEPTH: usize = 128;

#[derive(Serialize, Deserialize)]
pub(super) struct Message {
    /// The operators with their columns. Each follows its inputs.
    pub operators: Vec<(Operator, Vec<(Qualifier, FieldIndex)>)>,
    /// The expressions of all operators, in the same order. Each term precedes its operands.
    pub terms: Vec<Term>,
    /// See [`super::constants`].
    pub constants: Vec<Vec<u8>>,
}

/// The parts of a table's name. It is empty for an unqualified column.
pub(super) type Qualifier = Vec<String>;
pub(super) type Metadata = Option<BTreeMap<String, String>>;
/// The position of a field among the constants.
pub(super) type FieldIndex = usize;
/// The array and the row of a value among the constants.
pub(super) type ValueIndex = (usize, usize);
/// A position in one of the lists of [`super::builtins`].
pub(super) type Builtin = usize;
/// For each sort key, whether it ascends and whether NULLs come first.
pub(super) type Directions = Vec<(bool, bool)>;

/// An operator. A list of expressions is represented by its length, and an optional expression by its presence.
#[derive(Serialize, Deserialize)]
pub(super) enum Operator {
    Scan {
        name: Qualifier,
        views: Vec<ViewToken>,
        index: Option<IndexId>,
        columns: Option<Vec<usize>>,
        filters: usize,
        fetch: Option<usize>,
    },
    Stage {
        stage: usize,
        rows: u64,
    },
    Empty {
        has_row: bool,
    },
    Filter,
    Projection {
        exprs: usize,
    },
    Join {
        kind: Builtin,
        keys: usize,
        filter: bool,
        nulls_are_equal: bool,
        null_aware: bool,
    },
    Aggregate {
        keys: usize,
        calls: usize,
    },
    Window {
        calls: usize,
    },
    Sort {
        order: Directions,
        fetch: Option<usize>,
    },
    Limit {
        skip: bool,
        fetch: bool,
    },
    Union {
        inputs: usize,
    },
}

/// A node of an expression. Its operands are represented like the expressions of an [`Operator`].
#[derive(Serialize, Deserialize)]
pub(super) enum Term {
    Column(Qualifier, String),
    Literal(ValueIndex, Metadata),
    Alias(Qualifier, String, Metadata),
    Binary(Builtin),
    Not,
    IsNull,
    IsNotNull,
    IsTrue,
    IsFalse,
    Negative,
    Cast(FieldIndex),
    Like { negated: bool, escape_char: Option<char>, case_insensitive: bool },
    InList { values: usize, negated: bool },
    Case { branches: usize, otherwise: bool },
    Kernel { function: Builtin, arguments: usize },
    Function { encoded: Vec<u8>, arguments: usize },
    Aggregate { function: Builtin, arguments: usize, distinct: bool, order: Directions },
    Window { function: Builtin, arguments: usize, keys: usize, order: Directions, units: Builtin, bounds: [Bound; 2] },
}

/// The start or the end of a window's frame.
#[derive(Serialize, Deserialize)]
pub(super) enum Bound {
    Preceding(ValueIndex),
    CurrentRow,
    Following(ValueIndex),
}
