//! The types `lseg`, `line`, `box`, `path`, `polygon` and `circle`.
//!
//! Invariant: a path or a polygon has at least one point.

mod format;
pub(crate) mod plane;
mod shapes;

use super::Point;
use crate::catalog::TypeId;
use crate::types::{Datum, FromDatum};
use plane::Xy;

/// An `lseg` value: its ends.
#[derive(Clone, Copy, Debug)]
pub struct Segment(pub(crate) [Xy; 2]);

/// A `line` value: the coefficients of Ax + By + C = 0.
#[derive(Clone, Copy, Debug)]
pub struct Line(pub(crate) [f64; 3]);

/// A `box` value.
#[derive(Clone, Copy, Debug)]
pub struct Rectangle {
    pub(crate) high: Xy,
    pub(crate) low: Xy,
}

/// A `path` value.
#[derive(Debug)]
pub struct Path {
    pub(crate) points: Vec<Xy>,
    pub(crate) is_closed: bool,
}

/// A `polygon` value: its closed boundary.
#[derive(Debug)]
pub struct Polygon(pub(crate) Path);

/// A `circle` value.
#[derive(Clone, Copy, Debug)]
pub struct Circle {
    pub(crate) center: Xy,
    pub(crate) radius: f64,
}

/// Defines [`Geometry`], and the conversions of each shape from and to [`Datum`].
macro_rules! shapes {
    ($($name:ident = $id:ident),*) => {
        /// A value of a geometric type other than `point`.
        #[derive(Debug)]
        pub enum Geometry {
            $(#[doc = stringify!($id)] $name($name)),*
        }

        impl Geometry {
            pub(crate) fn reads(ty: TypeId) -> bool {
                matches!(ty, $(TypeId::$id)|*)
            }

            pub(crate) fn ty(&self) -> TypeId {
                match self {
                    $(Geometry::$name(_) => TypeId::$id),*
                }
            }
        }

        $(impl From<$name> for Datum {
            fn from(value: $name) -> Self {
                Geometry::$name(value).into()
            }
        }

        impl<'a> FromDatum<'a> for &'a $name {
            fn from_datum(datum: &'a Datum) -> Option<Self> {
                if let Geometry::$name(value) = <&Geometry>::from_datum(datum)? { Some(value) } else { None }
            }
        })*
    };
}

shapes!(Segment = LSEG, Line = LINE, Rectangle = BOX, Path = PATH, Polygon = POLYGON, Circle = CIRCLE);

impl Geometry {
    /// Returns `self[index]`.
    pub(crate) fn element(&self, index: i32) -> Datum {
        match (self, usize::try_from(index)) {
            (Geometry::Segment(segment), Ok(index @ 0..=1)) => Point(segment.0[index]).into(),
            (Geometry::Rectangle(corners), Ok(0)) => Point(corners.high).into(),
            (Geometry::Rectangle(corners), Ok(1)) => Point(corners.low).into(),
            (Geometry::Line(line), Ok(index @ 0..=2)) => line.0[index].into(),
            _ => Datum::Null,
        }
    }
}
