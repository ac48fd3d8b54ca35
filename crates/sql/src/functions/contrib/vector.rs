//! The functions of the extension `vector` on the types `vector`, `halfvec` and `bit`.
//!
//! Invariant: distances are summed in single precision and in a fixed order, so all nodes compute the same result.

use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Accumulator, Call};
use crate::types::extended::Vector;
use crate::types::{Array, Bits, Datum};
use atoll_model::{Error, ErrorKind, Result};

/// The number of independent partial sums, which the compiler computes with SIMD instructions.
const LANES: usize = 16;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "l2_distance" (a: &Vector, b: &Vector) => squared_distance(a, b)?.sqrt();
        "vector_l2_squared_distance" (a: &Vector, b: &Vector) => squared_distance(a, b)?;
        "l1_distance" (a: &Vector, b: &Vector) => sum_pairs(a, b, |x, y| (x - y).abs())?;
        "inner_product" (a: &Vector, b: &Vector) => dot(a, b)?;
        "vector_negative_inner_product" (a: &Vector, b: &Vector) => -dot(a, b)?;
        "cosine_distance" (a: &Vector, b: &Vector) => cosine_distance(dot(a, b)?, dot(a, a)?, dot(b, b)?);
        "vector_dims" (a: &Vector) => a.elements().len() as i32;
        "vector_norm" (a: &Vector) => norm(a.elements());
        "l2_normalize" (a: &Vector) => normalize(a)?;
        "binary_quantize" (a: &Vector) => quantize(a);
        "subvector" (a: &Vector, start: i64, count: i64) => {
            let [end, first] = [start + count, start].map(|position| (position - 1).max(0) as usize);
            Vector::new(a.ty(), a.elements().iter().take(end).skip(first).copied().collect())?
        };
        "vector_add" (a: &Vector, b: &Vector) => computed(a.ty(), pairs(a, b)?.map(|(x, y)| x + y).collect())?;
        "vector_sub" (a: &Vector, b: &Vector) => computed(a.ty(), pairs(a, b)?.map(|(x, y)| x - y).collect())?;
        "vector_mul" (a: &Vector, b: &Vector) => multiply(a, b)?;
        "vector_concat" (a: &Vector, b: &Vector) => Vector::new(a.ty(), [a.elements(), b.elements()].concat())?;
        "array_to_vector" (array: &Array, modifier: i32) => cast(TypeId::VECTOR, array_elements(array)?, modifier)?;
        "array_to_halfvec" (array: &Array, modifier: i32) => cast(TypeId::HALFVEC, array_elements(array)?, modifier)?;
        "halfvec_to_vector" (a: &Vector, modifier: i32) => cast(TypeId::VECTOR, a.elements().to_vec(), modifier)?;
        "vector_to_halfvec" (a: &Vector, modifier: i32) => cast(TypeId::HALFVEC, a.elements().to_vec(), modifier)?;
        "vector_to_float4" (a: &Vector) =>
            Array::from_elements(TypeId::FLOAT4, a.elements().iter().copied().map(Datum::Float4).collect());
        "hamming_distance" (a: &Bits, b: &Bits) => count_ones(a, b, |x, y| x ^ y)?;
        "jaccard_distance" (a: &Bits, b: &Bits) =>
            1.0 - count_ones(a, b, |x, y| x & y)? / count_ones(a, b, |x, y| x | y)?.max(1.0);
    }
    registry.aggregate(&["sum(vector)"], || Box::new(Sum::default()));
    registry.aggregate(&["avg(vector)"], || Box::new(Sum { is_average: true, ..Sum::default() }));
}

pub(super) fn check_same_dimensions(ty: TypeId, a: usize, b: usize) -> Result<()> {
    if a == b {
        return Ok(());
    }
    let what = if ty == TypeId::BIT { "lengths" } else { "dimensions" };
    Err(Error::new(ErrorKind::DataException, format!("different {ty} {what} {a} and {b}")))
}

fn pairs(a: &Vector, b: &Vector) -> Result<impl Iterator<Item = (f32, f32)>> {
    check_same_dimensions(a.ty(), a.elements().len(), b.elements().len())?;
    Ok(a.elements().iter().copied().zip(b.elements().iter().copied()))
}

fn sum_pairs(a: &Vector, b: &Vector, term: impl Fn(f32, f32) -> f32) -> Result<f64> {
    check_same_dimensions(a.ty(), a.elements().len(), b.elements().len())?;
    let (a, a_rest) = a.elements().as_chunks::<LANES>();
    let (b, b_rest) = b.elements().as_chunks::<LANES>();
    let mut sums = [0_f32; LANES];
    for (a, b) in a.iter().zip(b) {
        for ((sum, x), y) in sums.iter_mut().zip(a).zip(b) {
            *sum += term(*x, *y);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(x, y)| term(*x, *y));
    Ok(f64::from(sums.into_iter().chain(rest).sum::<f32>()))
}

fn squared_distance(a: &Vector, b: &Vector) -> Result<f64> {
    sum_pairs(a, b, |x, y| (x - y) * (x - y))
}

fn dot(a: &Vector, b: &Vector) -> Result<f64> {
    sum_pairs(a, b, |x, y| x * y)
}

/// Returns the distance of two vectors from their dot product, and from that of each with itself.
pub(super) fn cosine_distance(product: f64, first_square: f64, second_square: f64) -> f64 {
    1.0 - (product / (first_square * second_square).sqrt()).clamp(-1.0, 1.0)
}

pub(super) fn norm(elements: &[f32]) -> f64 {
    elements.iter().fold(0_f64, |sum, x| sum + f64::from(*x) * f64::from(*x)).sqrt()
}

fn normalize(a: &Vector) -> Result<Vector> {
    let norm = norm(a.elements());
    let scaled = a.elements().iter().map(|x| if norm > 0.0 { (f64::from(*x) / norm) as f32 } else { 0.0 });
    computed(a.ty(), scaled.collect())
}

fn quantize(a: &Vector) -> Bits {
    let byte = |chunk: &[f32]| chunk.iter().enumerate().map(|(bit, x)| u8::from(*x > 0.0) << (7 - bit)).sum::<u8>();
    Bits::from_bytes(a.elements().chunks(8).map(byte).collect(), a.elements().len())
}

fn multiply(a: &Vector, b: &Vector) -> Result<Vector> {
    if pairs(a, b)?.any(|(x, y)| Vector::round(a.ty(), x * y) == 0.0 && x != 0.0 && y != 0.0) {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "value out of range: underflow"));
    }
    computed(a.ty(), pairs(a, b)?.map(|(x, y)| x * y).collect())
}

/// Returns the result of arithmetic on each element, which can only be invalid by an overflow.
fn computed(ty: TypeId, elements: Vec<f32>) -> Result<Vector> {
    Vector::new(ty, elements).map_err(|_| Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow"))
}

pub(super) fn array_elements(array: &Array) -> Result<Vec<f32>> {
    if array.dimensions().len() > 1 {
        return Err(Error::new(ErrorKind::DataException, "array must be 1-D"));
    }
    let elements = array.elements().iter().map(|element| match element {
        Datum::Null => Err(Error::new(ErrorKind::NullValueNotAllowed, "array must not contain nulls")),
        Datum::Int4(value) => Ok(*value as f32),
        Datum::Numeric(value) => value.to_f32(),
        float => float.get::<f64>().map(|value| value as f32),
    });
    elements.collect()
}

fn cast(ty: TypeId, elements: Vec<f32>, modifier: i32) -> Result<Vector> {
    let vector = Vector::new(ty, elements)?;
    vector.check_modifier(modifier).map(|()| vector)
}

fn count_ones(a: &Bits, b: &Bits, combine: impl Fn(u8, u8) -> u8) -> Result<f64> {
    check_same_dimensions(TypeId::BIT, a.length(), b.length())?;
    Ok(a.bytes().iter().zip(b.bytes()).map(|(x, y)| u64::from(combine(*x, *y).count_ones())).sum::<u64>() as f64)
}

/// The state of `sum`, which adds in the precision of its type, or of `avg`, which adds in double precision.
#[derive(Default)]
struct Sum {
    is_average: bool,
    /// The type of the values, once there is one.
    ty: Option<TypeId>,
    sums: Vec<f64>,
    count: u64,
}

impl Accumulator for Sum {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let vector = call.argument::<&Vector>(0)?;
        let elements = vector.elements();
        let ty = vector.ty();
        if self.ty.is_none() {
            self.ty = Some(ty);
            self.sums = vec![-0.0; elements.len()];
        }
        check_same_dimensions(ty, self.sums.len(), elements.len())?;
        for (sum, element) in self.sums.iter_mut().zip(elements) {
            *sum = if self.is_average {
                *sum + f64::from(*element)
            } else {
                f64::from(Vector::round(ty, *sum as f32 + *element))
            };
        }
        self.count += 1;
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        let Some(ty) = self.ty else { return Ok(Datum::Null) };
        let divisor = if self.is_average { self.count as f64 } else { 1.0 };
        computed(ty, self.sums.iter().map(|sum| (sum / divisor) as f32).collect()).map(Datum::from)
    }
}
