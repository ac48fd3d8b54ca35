//! What the parser must know about a routine besides its body.

use crate::syntax::tree::Name;

/// What the parser must know about the routine.
pub struct Header<'a> {
    /// The routine's name, which can qualify its parameters.
    pub name: &'a str,
    /// The names of the variables that the caller supplies, starting with the parameters. A name can be empty.
    pub variables: &'a [Name],
    /// The number of parameters, which are also named `$1`, `$2` and so on.
    pub parameters: usize,
    /// What RETURN yields.
    pub returns: Returns,
    /// True for a set-returning function.
    pub returns_set: bool,
}

/// What a routine returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Returns {
    /// The value of an expression.
    Value,
    /// The values of its output parameters.
    Outputs,
    /// The type `void`.
    Void,
    /// The routine is a procedure.
    Procedure,
}
