//! The functions and casts of the type `sparsevec`.

use super::vector::{array_elements, check_same_dimensions, cosine_distance, norm};
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Array;
use crate::types::extended::{SparseVector, Vector};
use atoll_model::Result;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "sparsevec_l2_distance" (a: &SparseVector, b: &SparseVector) => squared_distance(a, b)?.sqrt();
        "sparsevec_l2_squared_distance" (a: &SparseVector, b: &SparseVector) => squared_distance(a, b)?;
        "sparsevec_l1_distance" (a: &SparseVector, b: &SparseVector) => sum_pairs(a, b, |x, y| (x - y).abs())?;
        "sparsevec_inner_product" (a: &SparseVector, b: &SparseVector) => dot(a, b)?;
        "sparsevec_negative_inner_product" (a: &SparseVector, b: &SparseVector) => -dot(a, b)?;
        "sparsevec_cosine_distance" (a: &SparseVector, b: &SparseVector) =>
            cosine_distance(dot(a, b)?, dot(a, a)?, dot(b, b)?);
        "sparsevec_l2_norm" (a: &SparseVector) => norm(a.values());
        "sparsevec_l2_normalize" (a: &SparseVector) => normalize(a)?;
        "array_to_sparsevec" (array: &Array, modifier: i32) => to_sparse(&array_elements(array)?, modifier)?;
        "vector_to_sparsevec" (a: &Vector, modifier: i32) => to_sparse(a.elements(), modifier)?;
        "sparsevec_to_vector" (a: &SparseVector, modifier: i32) => to_dense(a, TypeId::VECTOR, modifier)?;
        "sparsevec_to_halfvec" (a: &SparseVector, modifier: i32) => to_dense(a, TypeId::HALFVEC, modifier)?;
    }
}

/// Sums a term over the positions at which either vector is not zero.
fn sum_pairs(a: &SparseVector, b: &SparseVector, term: impl Fn(f32, f32) -> f32) -> Result<f64> {
    check_same_dimensions(TypeId::SPARSEVEC, a.dimensions(), b.dimensions())?;
    let mut sum = 0_f32;
    let mut others = b.entries().peekable();
    for (position, x) in a.entries() {
        while let Some((_, y)) = others.next_if(|(other, _)| *other < position) {
            sum += term(0.0, y);
        }
        sum += term(x, others.next_if(|(other, _)| *other == position).map_or(0.0, |(_, y)| y));
    }
    Ok(f64::from(others.fold(sum, |sum, (_, y)| sum + term(0.0, y))))
}

fn squared_distance(a: &SparseVector, b: &SparseVector) -> Result<f64> {
    sum_pairs(a, b, |x, y| (x - y) * (x - y))
}

fn dot(a: &SparseVector, b: &SparseVector) -> Result<f64> {
    sum_pairs(a, b, |x, y| x * y)
}

fn normalize(a: &SparseVector) -> Result<SparseVector> {
    let norm = norm(a.values());
    SparseVector::new(a.dimensions(), a.entries().map(|(position, x)| (position, (f64::from(x) / norm) as f32)))
}

fn to_sparse(elements: &[f32], modifier: i32) -> Result<SparseVector> {
    let vector = SparseVector::from_dense(elements)?;
    vector.check_modifier(modifier).map(|()| vector)
}

fn to_dense(a: &SparseVector, ty: TypeId, modifier: i32) -> Result<Vector> {
    a.check_modifier(modifier)?;
    a.to_dense(ty)
}
