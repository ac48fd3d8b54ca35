//! Lists of named options, which many statements share.
//!
//! Invariant: the `Debug` output of a tree never contains a password or the value of a site's option.

use crate::syntax::tree::{Name, Position, QualifiedName, TypeName};
use smol_str::SmolStr;
use std::fmt;

/// A `[namespace.]name [= value]` entry of `WITH (…)`, or of the definition of a type or collation.
#[derive(Clone, PartialEq, Debug)]
pub struct StorageOption {
    pub namespace: Option<Name>,
    pub name: Name,
    pub value: Option<OptionValue>,
    pub position: Position,
}

/// A `name [value]` option of EXPLAIN, COPY, VACUUM and similar statements. Options in the older syntax without
/// parentheses are stored under the names that they have in the newer one.
#[derive(Clone, PartialEq, Debug)]
pub struct UtilityOption {
    pub name: Name,
    pub value: Option<OptionValue>,
    pub position: Position,
}

/// The value of an option or of a configuration parameter.
#[derive(Clone, PartialEq, Debug)]
pub enum OptionValue {
    /// A string, an identifier or a keyword.
    String(SmolStr),
    Integer(i32),
    /// Any other number, with its sign.
    Number(SmolStr),
    /// A qualified name, or a type that is more than a plain name. Only in a [`StorageOption`].
    Type(Box<TypeName>),
    /// Only in a [`StorageOption`].
    Operator(Box<QualifiedName>),
    /// `*`. Only in COPY.
    Star,
    /// A list of columns. Only in COPY.
    List(Vec<Name>),
}

/// A `name 'value'` entry of `OPTIONS (…)`.
#[derive(Clone, PartialEq, Debug)]
pub struct ForeignOption {
    pub name: Name,
    pub value: Secret,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ForeignOptionChange {
    Add(ForeignOption),
    Set(ForeignOption),
    Drop(Name),
}

/// A string that may contain a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub SmolStr);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
