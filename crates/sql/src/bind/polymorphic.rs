//! Infers the actual types of polymorphic parameters, such as `anyelement` and `anycompatiblearray`.
//!
//! Invariant: in one call, the `any*` parameters share one element type. So do the `anycompatible*` parameters, whose
//! arguments are converted to it.

use super::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::Position;
use crate::types::{NO_MODIFIER, Type};
use atoll_model::{Error, ErrorKind, Result};

/// The element types of a call. One is `None` if no typed argument determines it.
pub(super) struct Inference {
    exact: Option<Type>,
    compatible: Option<Type>,
}

/// Infers the element types. Returns `None` if the arguments are inconsistent.
pub(super) fn infer(actual: &[Type], declared: &[TypeId]) -> Option<Inference> {
    let (mut exact, mut compatible) = (Vec::new(), Vec::new());
    for (actual, declared) in actual.iter().zip(declared).filter(|(actual, _)| actual.id != TypeId::UNKNOWN) {
        match *declared {
            TypeId::ANYELEMENT | TypeId::ANYNONARRAY => exact.push(actual.clone()),
            TypeId::ANYARRAY => exact.push(coerce::element_type(actual)?),
            TypeId::ANYCOMPATIBLE | TypeId::ANYCOMPATIBLENONARRAY => compatible.push(actual.clone()),
            TypeId::ANYCOMPATIBLEARRAY => compatible.push(coerce::element_type(actual)?),
            // No value has an enum or range type.
            other if other.is_polymorphic() => return None,
            _ => {}
        }
    }
    let common = coerce::common_type(compatible.iter().map(|ty| ty.id)).ok()?;
    let is_array = |ty: TypeId| ty.element().is_some();
    let inconsistent = declared.contains(&TypeId::ANYENUM)
        || exact.iter().any(|ty| ty.id != exact[0].id)
        || compatible.iter().any(|ty| !coerce::is_implicit(ty.id, common))
        || (declared.contains(&TypeId::ANYNONARRAY) && exact.iter().any(|ty| is_array(ty.id)))
        || (declared.contains(&TypeId::ANYCOMPATIBLENONARRAY) && is_array(common));
    let element = |id, types: &[Type]| Type { id, modifier: NO_MODIFIER, row: coerce::common_row(types.iter()) };
    (!inconsistent).then(|| Inference {
        exact: exact.first().map(|first| element(first.id, &exact)),
        compatible: (!compatible.is_empty()).then(|| element(common, &compatible)),
    })
}

impl Inference {
    /// Returns the actual type of a parameter or result.
    pub fn actual(&self, declared: TypeId, position: Position) -> Result<Type> {
        let undetermined = || {
            let message = "could not determine polymorphic type because input has type unknown";
            Error::new(ErrorKind::DatatypeMismatch, message)
        };
        let compatible = || self.compatible.clone().unwrap_or_else(|| TypeId::TEXT.into());
        match declared {
            TypeId::ANYELEMENT | TypeId::ANYNONARRAY => self.exact.clone().ok_or_else(undetermined),
            TypeId::ANYARRAY => coerce::array_type(self.exact.as_ref().ok_or_else(undetermined)?, position),
            TypeId::ANYCOMPATIBLE | TypeId::ANYCOMPATIBLENONARRAY => Ok(compatible()),
            TypeId::ANYCOMPATIBLEARRAY => coerce::array_type(&compatible(), position),
            other if other.is_polymorphic() => Err(undetermined()),
            other => Ok(other.into()),
        }
    }
}
