//! The functions of the extension `cube`.
//!
//! Invariant: on an axis that only one operand has, the other one is at zero. Only containment is an exception.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::Cube;
use crate::types::{Array, Datum};
use atoll_model::{Error, ErrorKind, Result};

/// The least and the greatest coordinate on one axis.
type Bounds = (f64, f64);

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "cube_f8" (x: f64) => Cube::point(vec![x]);
        "cube_f8_f8" (x: f64, y: f64) => Cube::from_axes(std::iter::once((x, y)));
        "cube_a_f8" (array: &Array) => Cube::point(coordinates(array, "array is too long")?);
        "cube_a_f8_f8" (first: &Array, second: &Array) => from_arrays(first, second)?;
        "cube_c_f8" (cube: &Cube, x: f64) => extend(cube, x, None)?;
        "cube_c_f8_f8" (cube: &Cube, x: f64, y: f64) => extend(cube, x, Some(y))?;
        "cube_dim" (cube: &Cube) => cube.dimensions() as i32;
        "cube_is_point" (cube: &Cube) => cube.is_point();
        "cube_size" (cube: &Cube) => size(cube);
        "cube_ll_coord" (cube: &Cube, number: i32) => index(number).map_or(0.0, |axis| cube.bounds(axis).0);
        "cube_ur_coord" (cube: &Cube, number: i32) => index(number).map_or(0.0, |axis| cube.bounds(axis).1);
        "cube_coord" (cube: &Cube, number: i32) => coordinate(cube, number)?;
        "cube_coord_llur" (cube: &Cube, number: i32) => bound(cube, number)?;
        "cube_subset" (cube: &Cube, numbers: &Array) => subset(cube, numbers)?;
        "cube_enlarge" (cube: &Cube, radius: f64, dimensions: i32) => enlarge(cube, radius, dimensions);
        "cube_contains" (a: &Cube, b: &Cube) => contains(a, b);
        "cube_contained" (a: &Cube, b: &Cube) => contains(b, a);
        "cube_overlap" (a: &Cube, b: &Cube) => !axes(a, b).any(|(a, b)| a.0 > b.1 || a.1 < b.0);
        "cube_union" (a: &Cube, b: &Cube) =>
            Cube::from_axes(axes(a, b).map(|(a, b)| (lesser(a.0, b.0), greater(a.1, b.1))));
        "cube_inter" (a: &Cube, b: &Cube) =>
            Cube::from_axes(axes(a, b).map(|(a, b)| (greater(a.0, b.0), lesser(a.1, b.1))));
        "cube_distance" (a: &Cube, b: &Cube) => gaps(a, b).fold(0.0_f64, |sum, gap| sum + gap * gap).sqrt();
        "distance_taxicab" (a: &Cube, b: &Cube) => gaps(a, b).fold(0.0_f64, |sum, gap| sum + gap);
        "distance_chebyshev" (a: &Cube, b: &Cube) => gaps(a, b).fold(0.0_f64, f64::max);
    }
}

fn element_error(message: &str) -> Error {
    Error::new(ErrorKind::ArraySubscript, message.to_owned())
}

/// Converts a number that counts from 1.
fn index(number: i32) -> Option<usize> {
    usize::try_from(number).ok()?.checked_sub(1)
}

/// Unlike [`f64::min`], returns `b` if either is NaN.
fn lesser(a: f64, b: f64) -> f64 {
    if a < b { a } else { b }
}

fn greater(a: f64, b: f64) -> f64 {
    if a > b { a } else { b }
}

/// Checks that an array has one element for each axis of some cube.
fn check_array(array: &Array, too_long: &'static str) -> Result<()> {
    if array.elements().iter().any(Datum::is_null) {
        return Err(element_error("cannot work with arrays containing NULLs"));
    }
    Cube::check_dimensions(array.elements().len(), ErrorKind::ProgramLimit, too_long)
}

fn coordinates(array: &Array, too_long: &'static str) -> Result<Vec<f64>> {
    check_array(array, too_long)?;
    array.elements().iter().map(|element| element.get::<f64>()).collect()
}

fn from_arrays(first: &Array, second: &Array) -> Result<Cube> {
    let first = coordinates(first, "can't extend cube")?;
    let second = coordinates(second, "can't extend cube")?;
    if first.len() != second.len() {
        return Err(element_error("UR and LL arrays must be of same length"));
    }
    Ok(Cube::from_axes(first.into_iter().zip(second)))
}

/// Builds a cube from the corners on each axis. A point stays one even if it has a NaN, which equals nothing.
fn assemble(is_point: bool, axes: impl Iterator<Item = (f64, f64)>) -> Cube {
    if is_point { Cube::point(axes.map(|(first, _)| first).collect()) } else { Cube::from_axes(axes) }
}

/// Adds an axis.
fn extend(cube: &Cube, first: f64, second: Option<f64>) -> Result<Cube> {
    Cube::check_dimensions(cube.dimensions() + 1, ErrorKind::ProgramLimit, "can't extend cube")?;
    let existing = (0..cube.dimensions()).map(|axis| cube.corners(axis));
    Ok(assemble(cube.is_point() && second.is_none(), existing.chain([(first, second.unwrap_or(first))])))
}

fn subset(cube: &Cube, numbers: &Array) -> Result<Cube> {
    check_array(numbers, "array is too long")?;
    let mut selected = Vec::new();
    for number in numbers.elements() {
        let axis = index(number.get::<i32>()?).filter(|axis| *axis < cube.dimensions());
        selected.push(cube.corners(axis.ok_or_else(|| element_error("Index out of bounds"))?));
    }
    Ok(assemble(cube.is_point(), selected.into_iter()))
}

fn size(cube: &Cube) -> f64 {
    if cube.is_point() {
        return 0.0;
    }
    (0..cube.dimensions()).map(|axis| cube.corners(axis)).map(|(first, second)| (second - first).abs()).product()
}

/// Implements `->`, which counts the coordinates of the first corner and then those of the second.
fn coordinate(cube: &Cube, number: i32) -> Result<f64> {
    match index(number) {
        Some(position) if position < cube.dimensions() => Ok(cube.corners(position).0),
        Some(position) if position < 2 * cube.dimensions() => Ok(cube.corners(position - cube.dimensions()).1),
        _ => Err(element_error(&format!("cube index {number} is out of bounds"))),
    }
}

/// Implements `~>`, which counts the lower and the upper bound of each axis. A negative number negates the result.
fn bound(cube: &Cube, number: i32) -> Result<f64> {
    let Some(position) = (number.unsigned_abs() as usize).checked_sub(1) else {
        return Err(element_error("zero cube index is not defined"));
    };
    let (low, high) = cube.bounds(position / 2);
    let value = if position.is_multiple_of(2) { low } else { high };
    Ok(if number < 0 { -value } else { value })
}

/// Moves each side outwards. A positive radius also adds axes up to `dimensions`.
fn enlarge(cube: &Cube, radius: f64, dimensions: i32) -> Cube {
    let requested = if radius > 0.0 { usize::try_from(dimensions).unwrap_or(0).min(Cube::MAX_DIMENSIONS) } else { 0 };
    Cube::from_axes((0..cube.dimensions().max(requested)).map(|axis| {
        let (first, second) = cube.corners(axis);
        let (low, high) = if first >= second { (second, first) } else { (first, second) };
        let low = low - radius;
        let high = high + radius;
        let middle = (low + high) / 2.0;
        if low > high { (middle, middle) } else { (low, high) }
    }))
}

/// Ignores the axes that only the outer cube has.
fn contains(outer: &Cube, inner: &Cube) -> bool {
    let is_outside = |axis: usize| {
        let (low, high) = inner.bounds(axis);
        if axis >= outer.dimensions() {
            return inner.corners(axis) != (0.0, 0.0);
        }
        outer.bounds(axis).0 > low || outer.bounds(axis).1 < high
    };
    !(0..inner.dimensions()).any(is_outside)
}

/// Returns the bounds of two cubes on each axis, with the cube that has more dimensions first.
fn axes<'a>(a: &'a Cube, b: &'a Cube) -> impl Iterator<Item = (Bounds, Bounds)> {
    let (a, b) = if a.dimensions() < b.dimensions() { (b, a) } else { (a, b) };
    (0..a.dimensions()).map(move |axis| (a.bounds(axis), b.bounds(axis)))
}

/// Returns the distance between two cubes on each axis. A NaN makes it zero.
fn gaps<'a>(a: &'a Cube, b: &'a Cube) -> impl Iterator<Item = f64> {
    let (a, b) = if a.dimensions() < b.dimensions() { (b, a) } else { (a, b) };
    (0..a.dimensions()).map(move |axis| {
        let (a_low, a_high) = a.bounds(axis);
        let (b_low, b_high) = b.bounds(axis);
        if a.has_nan(axis) || b.has_nan(axis) {
            0.0
        } else if a_high <= b_low {
            (b_low - a_high).abs()
        } else if a_low > b_high {
            a_low - b_high
        } else {
            0.0
        }
    })
}
