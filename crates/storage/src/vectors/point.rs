//! Vectors as a graph holds them, and the distances between them.
//!
//! A distance only has to sort like the operator's result. The Euclidean distance is therefore squared, and the cosine
//! distance is that of the normalized vectors.

use super::product::product;
use atoll_model::{VectorDistance, VectorFormat};
use half::f16;
use serde::{Deserialize, Serialize};

/// The number of dimensions up to which a graph keeps single precision. Points in few dimensions can be very close.
const MAX_EXACT_DIMENSIONS: usize = 64;

/// The length of a scaled vector. Its elements then fit in 16 bits, and the product of two such vectors in 32.
const SCALED_LENGTH: f64 = 32_000.0;

/// The least distance between scaled vectors, in multiples of their scale, that rounding changes by less than 0.1 %.
const MIN_RESOLVED_STEPS: f64 = 400.0;

/// The number of independent partial sums, which the compiler computes with SIMD instructions.
const LANES: usize = 16;

/// The number of scaled elements in a cache line.
const LINE_ELEMENTS: usize = 32;

/// A distance as an integer with the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Distance(pub(super) i32);

impl Distance {
    /// The greatest distance between two points.
    pub(super) const FARTHEST: Distance = Distance(f32::MAX.to_bits().cast_signed());
    /// Stands for NaN, which is the cosine distance of a zero vector.
    pub(super) const UNDEFINED: Distance = Distance(i32::MAX - 1);
    /// Stands for NULL.
    pub(super) const NULL: Distance = Distance(i32::MAX);

    fn new(value: f32) -> Distance {
        // This also replaces the NaN of an overflow.
        let bits = value.min(f32::MAX).to_bits().cast_signed();
        Distance(if bits < 0 { bits ^ i32::MAX } else { bits })
    }
}

/// A vector.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Point {
    Floats(Box<[f32]>),
    /// Each element is `scale` times its value. `square` is the sum of the squared values.
    Scaled {
        values: Box<[i16]>,
        scale: f64,
        square: i32,
    },
    /// The elements that are not zero, each with its position, in ascending order.
    Sparse(Box<[(u32, f32)]>),
    Bits(Box<[u64]>),
}

impl Point {
    /// Reads the binary format of a type. Returns `None` if the vector has no distance from others.
    pub(super) fn decode(format: VectorFormat, distance: VectorDistance, bytes: &[u8]) -> Option<Point> {
        let body = bytes.get(if format == VectorFormat::Sparse { 12 } else { 4 }..)?;
        let words = body.as_chunks::<4>().0;
        let mut point = match format {
            VectorFormat::Single => Point::Floats(words.iter().map(|word| f32::from_be_bytes(*word)).collect()),
            VectorFormat::Half => {
                Point::Floats(body.as_chunks::<2>().0.iter().map(|own| f16::from_be_bytes(*own).to_f32()).collect())
            }
            VectorFormat::Sparse => {
                let (positions, values) = words.split_at(words.len() / 2);
                let elements = positions.iter().zip(values);
                Point::Sparse(
                    elements.map(|(at, value)| (u32::from_be_bytes(*at), f32::from_be_bytes(*value))).collect(),
                )
            }
            VectorFormat::Bits => {
                let word = |chunk: &[u8]| chunk.iter().fold(0_u64, |word, byte| (word << 8) | u64::from(*byte));
                Point::Bits(body.chunks(8).map(word).collect())
            }
        };
        if distance == VectorDistance::Cosine {
            point.normalize()?;
        }
        Some(point)
    }

    /// Returns `None` for a zero vector.
    fn normalize(&mut self) -> Option<()> {
        let length = match self {
            Point::Floats(values) => length(values.iter().copied()),
            Point::Sparse(elements) => length(elements.iter().map(|(_, value)| *value)),
            Point::Scaled { .. } | Point::Bits(_) => return Some(()),
        };
        let factor = (length > 0.0).then(|| length.recip())?;
        let shrink = |value: &mut f32| *value = (f64::from(*value) * factor) as f32;
        match self {
            Point::Floats(values) => values.iter_mut().for_each(shrink),
            Point::Sparse(elements) => elements.iter_mut().map(|(_, value)| value).for_each(shrink),
            Point::Scaled { .. } | Point::Bits(_) => {}
        }
        Some(())
    }

    /// Returns true if [`Point::compact`] would round the elements.
    pub(super) fn is_scalable(&self) -> bool {
        matches!(self, Point::Floats(floats) if floats.len() > MAX_EXACT_DIMENSIONS)
    }

    /// Returns true if the point is scaled, and so near to another that rounding distorts their distance.
    pub(super) fn is_blurred_with(&self, other: &Point) -> bool {
        let Point::Scaled { scale, .. } = self else { return false };
        let least = MIN_RESOLVED_STEPS * *scale;
        self.distance(other, VectorDistance::Euclidean) < Distance::new((least * least) as f32)
    }

    /// Returns the form that most graphs keep. A scaled vector is about as exact as one in half precision.
    pub(super) fn compact(self) -> Point {
        let floats = match self {
            Point::Floats(floats) if floats.len() > MAX_EXACT_DIMENSIONS => floats,
            other => return other,
        };
        let scale = length(floats.iter().copied()) / SCALED_LENGTH;
        let factor = if scale > 0.0 { scale.recip() } else { 0.0 };
        let round = |value: f64| (value + 0.5_f64.copysign(value)) as i16;
        let values: Box<[i16]> = floats.iter().map(|value| round(f64::from(*value) * factor)).collect();
        let square = product(&values, &values);
        Point::Scaled { values, scale, square }
    }

    /// Returns the size of the elements.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Point::Floats(values) => size_of_val(&**values),
            Point::Scaled { values, .. } => size_of_val(&**values),
            Point::Sparse(elements) => size_of_val(&**elements),
            Point::Bits(words) => size_of_val(&**words),
        }
    }

    /// Starts to load the elements into the processor's cache, so that the misses of several points overlap.
    pub(super) fn prefetch(&self) {
        if let Point::Scaled { values, .. } = self {
            std::hint::black_box(values.iter().step_by(LINE_ELEMENTS).fold(0_i16, |all, value| all ^ *value));
        }
    }

    /// Returns the distance from a point of the same form and length. For any other, the result is arbitrary.
    pub(super) fn distance(&self, other: &Point, kind: VectorDistance) -> Distance {
        use VectorDistance::{InnerProduct, Jaccard, Manhattan};
        Distance::new(match (self, other) {
            (Point::Scaled { values: a, scale: p, square: aa }, Point::Scaled { values: b, scale: q, square: bb }) => {
                let inner_product = || p * q * f64::from(product(a, b));
                match kind {
                    InnerProduct => -inner_product() as f32,
                    Manhattan => sum(a, b, |x: i16, y| (f32::from(x) * *p as f32 - f32::from(y) * *q as f32).abs()),
                    _ => (p * p * f64::from(*aa) + q * q * f64::from(*bb) - 2.0 * inner_product()) as f32,
                }
            }
            (Point::Floats(a), Point::Floats(b)) => match kind {
                InnerProduct => -sum(a, b, |x: f32, y| x * y),
                Manhattan => sum(a, b, |x: f32, y| (x - y).abs()),
                _ => sum(a, b, |x: f32, y| (x - y) * (x - y)),
            },
            (Point::Sparse(a), Point::Sparse(b)) => match kind {
                InnerProduct => -sparse_sum(a, b, |x, y| x * y),
                Manhattan => sparse_sum(a, b, |x, y| (x - y).abs()),
                _ => sparse_sum(a, b, |x, y| (x - y) * (x - y)),
            },
            (Point::Bits(a), Point::Bits(b)) if kind == Jaccard => {
                1.0 - count_ones(a, b, |x, y| x & y) / count_ones(a, b, |x, y| x | y).max(1.0)
            }
            (Point::Bits(a), Point::Bits(b)) => count_ones(a, b, |x, y| x ^ y),
            _ => f32::MAX,
        })
    }
}

fn length(values: impl Iterator<Item = f32>) -> f64 {
    values.map(|value| f64::from(value) * f64::from(value)).sum::<f64>().sqrt()
}

fn sum<T: Copy>(a: &[T], b: &[T], term: impl Fn(T, T) -> f32) -> f32 {
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0_f32; LANES];
    for (a, b) in a.iter().zip(b) {
        for ((sum, x), y) in sums.iter_mut().zip(a).zip(b) {
            *sum += term(*x, *y);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(x, y)| term(*x, *y));
    sums.into_iter().chain(rest).sum()
}

fn sparse_sum(mut a: &[(u32, f32)], mut b: &[(u32, f32)], term: impl Fn(f32, f32) -> f32) -> f32 {
    let mut sum = 0.0;
    while let Some(position) = a.first().into_iter().chain(b.first()).map(|(position, _)| *position).min() {
        sum += term(take_element(&mut a, position), take_element(&mut b, position));
    }
    sum
}

/// Removes the first of some elements if it has this position, and returns the value there.
fn take_element(elements: &mut &[(u32, f32)], position: u32) -> f32 {
    match *elements {
        [(own, value), rest @ ..] if *own == position => {
            *elements = rest;
            *value
        }
        _ => 0.0,
    }
}

fn count_ones(a: &[u64], b: &[u64], combine: impl Fn(u64, u64) -> u64) -> f32 {
    a.iter().zip(b).fold(0_u32, |count, (x, y)| count.wrapping_add(combine(*x, *y).count_ones())) as f32
}

#[cfg(test)]
mod tests {
    use super::*;
    use VectorDistance::{Cosine, Euclidean, Hamming, InnerProduct, Jaccard, Manhattan};

    /// Returns the binary format of a vector. No decoder reads the header.
    fn encode(format: VectorFormat, values: &[f32]) -> Vec<u8> {
        let mut bytes = vec![0; 4];
        match format {
            VectorFormat::Single => bytes.extend(values.iter().flat_map(|value| value.to_be_bytes())),
            VectorFormat::Half => bytes.extend(values.iter().flat_map(|value| f16::from_f32(*value).to_be_bytes())),
            VectorFormat::Sparse => {
                let present = || (0_u32..).zip(values).filter(|(_, value)| **value != 0.0);
                bytes.extend([0; 8]);
                bytes.extend(present().flat_map(|(position, _)| position.to_be_bytes()));
                bytes.extend(present().flat_map(|(_, value)| value.to_be_bytes()));
            }
            VectorFormat::Bits => bytes.extend(values.iter().map(|value| *value as u8)),
        }
        bytes
    }

    fn distance(format: VectorFormat, kind: VectorDistance, a: &[f32], b: &[f32]) -> Option<Distance> {
        let point = |values: &[f32]| Point::decode(format, kind, &encode(format, values)).map(Point::compact);
        Some(point(a)?.distance(&point(b)?, kind))
    }

    #[test]
    fn all_forms_have_the_same_distances() {
        // The longer vectors are scaled.
        for copies in [1, 100] {
            let a = [3.0_f32, 0.0, -4.0, 0.0].repeat(copies);
            let b = [0.0_f32, 0.0, 2.0, 1.0].repeat(copies);
            let copies = copies as f32;
            let cosine = 2.0 + 2.0 * 8.0 / (5.0 * 5_f32.sqrt());
            let cases = [
                (Euclidean, 46.0 * copies),
                (InnerProduct, 8.0 * copies),
                (Manhattan, 10.0 * copies),
                (Cosine, cosine),
            ];
            for (kind, expected) in cases {
                let range = Distance::new(expected * 0.998)..Distance::new(expected * 1.002);
                for format in [VectorFormat::Single, VectorFormat::Half, VectorFormat::Sparse] {
                    let found = distance(format, kind, &a, &b);
                    assert!(found.is_some_and(|found| range.contains(&found)), "{format:?} {kind:?} {copies}");
                }
            }
        }
        assert_eq!(distance(VectorFormat::Single, Cosine, &[0.0, 0.0], &[1.0, 0.0]), None);
        assert_eq!(distance(VectorFormat::Bits, Hamming, &[7.0; 9], &[1.0; 9]), Some(Distance::new(18.0)));
        assert_eq!(distance(VectorFormat::Bits, Jaccard, &[15.0; 9], &[1.0; 9]), Some(Distance::new(0.75)));
    }

    #[test]
    fn distances_sort_as_in_sql() {
        let mut distances = [f32::NEG_INFINITY, -2.0, -1.0, 0.0, 1e-40, 1.0, f32::NAN].map(Distance::new).to_vec();
        assert_eq!(distances.last(), Some(&Distance::FARTHEST));
        distances.extend([Distance::UNDEFINED, Distance::NULL]);
        assert!(distances.is_sorted_by(|a, b| a < b));
    }
}
