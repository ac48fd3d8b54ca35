//! Infers the actual types of polymorphic parameters, such as `anyelement` and `anycompatiblearray`.
//!
//! Invariant: in one call, the `any*` parameters share one element type. So do the `anycompatible*` parameters, whose
//! arguments are converted to it.

use super::overload::as_type;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::Position;
use crate::types::Type;
use atoll_model::{Error, ErrorKind, Result};

/// How a polymorphic type relates to the element type of its family.
#[derive(Clone, Copy, PartialEq)]
enum Shape {
    Element,
    NonArray,
    Enum,
    Array,
    Range,
    Multirange,
}

const EXACT: usize = 0;
const COMPATIBLE: usize = 1;

/// Returns the family and the shape of a polymorphic type.
fn classify(declared: TypeId) -> Option<(usize, Shape)> {
    Some(match declared {
        TypeId::ANYELEMENT => (EXACT, Shape::Element),
        TypeId::ANYNONARRAY => (EXACT, Shape::NonArray),
        TypeId::ANYENUM => (EXACT, Shape::Enum),
        TypeId::ANYARRAY => (EXACT, Shape::Array),
        TypeId::ANYRANGE => (EXACT, Shape::Range),
        TypeId::ANYMULTIRANGE => (EXACT, Shape::Multirange),
        TypeId::ANYCOMPATIBLE => (COMPATIBLE, Shape::Element),
        TypeId::ANYCOMPATIBLENONARRAY => (COMPATIBLE, Shape::NonArray),
        TypeId::ANYCOMPATIBLEARRAY => (COMPATIBLE, Shape::Array),
        TypeId::ANYCOMPATIBLERANGE => (COMPATIBLE, Shape::Range),
        TypeId::ANYCOMPATIBLEMULTIRANGE => (COMPATIBLE, Shape::Multirange),
        _ => return None,
    })
}

/// The types of a call, for each family. One is `None` if no typed argument determines it.
#[derive(Default)]
pub(crate) struct Inference {
    elements: [Option<Type>; 2],
    ranges: [Option<Type>; 2],
}

/// Infers the element and range types. Returns `None` if the arguments are inconsistent.
pub(super) fn infer<P: Clone + Into<Type>>(actual: &[Type], declared: &[P]) -> Option<Inference> {
    let parameters =
        || declared.iter().zip(actual).filter_map(|(ty, actual)| Some((classify(as_type(ty).id)?, actual)));
    let mut inference = Inference::default();
    let mut elements = [Vec::new(), Vec::new()];
    for ((family, shape), actual) in parameters().filter(|(_, actual)| actual.id != TypeId::UNKNOWN) {
        elements[family].push(match shape {
            Shape::Element | Shape::NonArray => actual.clone(),
            Shape::Enum => actual.base().clone(),
            Shape::Array => actual.element()?,
            Shape::Range | Shape::Multirange => {
                let range = if shape == Shape::Range { actual.base().clone() } else { actual.range()? };
                let is_consistent = inference.ranges[family].get_or_insert_with(|| range.clone()).is_same(&range);
                range.subtype().filter(|_| is_consistent)?
            }
        });
    }
    for (family, types) in elements.iter().enumerate().filter(|(_, types)| !types.is_empty()) {
        let common = coerce::reachable_type(types.iter())?;
        let is_common = |ty: &Type| ty.base().is_same(common.base()) || ty.id == TypeId::RECORD;
        let subtype = inference.ranges[family].as_ref().and_then(Type::subtype);
        if !types.iter().filter(|_| family == EXACT).chain(&subtype).all(is_common) {
            return None;
        }
        inference.elements[family] = Some(common);
    }
    let fits = parameters().all(|((family, shape), _)| {
        let element = inference.elements[family].as_ref().map(|ty| ty.id);
        match shape {
            Shape::Enum => element == Some(TypeId::ENUM),
            Shape::NonArray => element.and_then(TypeId::element).is_none(),
            _ => true,
        }
    });
    fits.then_some(inference)
}

impl Inference {
    /// Returns the actual type of a parameter or result.
    pub fn actual(&self, declared: impl Into<Type>, position: Position) -> Result<Type> {
        let declared: Type = declared.into();
        let Some((family, shape)) = classify(declared.id) else { return Ok(declared) };
        let undetermined = |subject: &str| {
            let message = format!("could not determine polymorphic {subject} because input has type unknown");
            Error::new(ErrorKind::DatatypeMismatch, message)
        };
        let element = self.elements[family].clone().or_else(|| (family == COMPATIBLE).then(|| TypeId::TEXT.into()));
        let element = element.ok_or_else(|| undetermined("type"))?;
        let range = match shape {
            Shape::Element | Shape::NonArray | Shape::Enum => return Ok(element),
            Shape::Array => return coerce::array_type(&element, position),
            Shape::Range => self.ranges[family].clone(),
            Shape::Multirange => self.ranges[family].as_ref().and_then(Type::multirange),
        };
        range.ok_or_else(|| undetermined(&format!("type {declared}")))
    }
}
