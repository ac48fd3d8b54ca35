//! Casts between types.

use super::function::Function;
use super::type_id::TypeId;
use atoll_model::CastContext;

/// How a cast converts its operand.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum CastMethod {
    /// The function converts it. A second and third argument receive the modifier and whether the cast is explicit.
    Function(&'static Function),
    /// The value stays the same.
    Relabel,
    /// The value is printed and then parsed.
    ViaText,
}

/// An entry of `pg_cast`.
#[derive(Clone, Copy, Debug)]
pub struct Cast {
    /// The type of the operand.
    pub source: TypeId,
    /// The type of the result.
    pub target: TypeId,
    /// The weakest context in which the cast applies.
    pub context: CastContext,
    /// The conversion.
    pub method: CastMethod,
}
