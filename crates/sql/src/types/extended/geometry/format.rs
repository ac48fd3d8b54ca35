//! The text and binary formats of the shapes.
//!
//! Invariant: coordinates are printed exactly, whatever `extra_float_digits` is.

use super::plane::{Xy, is_zero};
use super::{Circle, Geometry, Line, Path, Polygon, Rectangle, Segment};
use crate::catalog::TypeId;
use crate::types::extended::Point;
use crate::types::extended::input::{invalid_binary, invalid_text};
use crate::types::float::{self, is_space};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result, check_value_size};

impl Geometry {
    pub(crate) fn parse(text: &str, ty: TypeId) -> Result<Geometry> {
        let mut parser = Parser { text, rest: text, ty };
        let shape = match ty {
            TypeId::CIRCLE => Geometry::Circle(parser.circle()?),
            TypeId::LINE if parser.eat(&['{']) => {
                let line = [parser.number_before(',')?, parser.number_before(',')?, parser.number_before('}')?];
                Geometry::Line(checked_line(line, ErrorKind::InvalidText)?)
            }
            TypeId::PATH | TypeId::POLYGON => {
                let commas = text.matches(',').count();
                parser.require(!commas.is_multiple_of(2))?;
                check_value_size(commas * size_of::<f64>())?;
                let path = parser.path(commas.div_ceil(2))?;
                if ty == TypeId::PATH { Geometry::Path(path) } else { Geometry::Polygon(Polygon(path)) }
            }
            _ => {
                let ends = parser.path(2)?.points;
                match ty {
                    TypeId::BOX => Geometry::Rectangle(Rectangle::around(&ends)),
                    TypeId::LINE => Geometry::Line(Line::through(ends[0], ends[1], ErrorKind::InvalidText)?),
                    _ => Geometry::Segment(Segment([ends[0], ends[1]])),
                }
            }
        };
        parser.require(parser.rest.chars().all(is_space)).map(|()| shape)
    }

    pub(crate) fn write(&self, out: &mut String) {
        match self {
            Geometry::Segment(segment) => write_points("[", &segment.0, "]", out),
            Geometry::Rectangle(corners) => write_points("", &[corners.high, corners.low], "", out),
            Geometry::Path(path) if !path.is_closed => write_points("[", &path.points, "]", out),
            Geometry::Path(path) | Geometry::Polygon(Polygon(path)) => write_points("(", &path.points, ")", out),
            Geometry::Circle(circle) => {
                write_points("<", &[circle.center], ",", out);
                float::write_f64(circle.radius, 1, out);
                out.push('>');
            }
            Geometry::Line(line) => {
                for (before, coefficient) in ['{', ',', ','].into_iter().zip(line.0) {
                    out.push(before);
                    float::write_f64(coefficient, 1, out);
                }
                out.push('}');
            }
        }
    }

    pub(crate) fn decode(bytes: &[u8], ty: TypeId) -> Result<Geometry> {
        let mut reader = Reader::new(bytes);
        let is_closed = ty != TypeId::PATH || reader.array::<1>()? != [0];
        let count = match ty {
            TypeId::PATH | TypeId::POLYGON => i64::from(reader.i32()?) * 2,
            TypeId::LINE | TypeId::CIRCLE => 3,
            _ => 4,
        };
        let numbers: Vec<f64> =
            (0..count).map(|_| reader.array::<8>().map(f64::from_be_bytes)).collect::<Result<_>>()?;
        reader.finish()?;
        let points = numbers.as_chunks::<2>().0.to_vec();
        Ok(match (ty, numbers.as_slice()) {
            (TypeId::LINE, &[a, b, c]) => Geometry::Line(checked_line([a, b, c], ErrorKind::InvalidBinary)?),
            (TypeId::CIRCLE, &[x, y, radius]) if radius >= 0.0 || radius.is_nan() => {
                Geometry::Circle(Circle { center: [x, y], radius })
            }
            (TypeId::LSEG, _) => Geometry::Segment(Segment([points[0], points[1]])),
            (TypeId::BOX, _) => Geometry::Rectangle(Rectangle::around(&points)),
            (TypeId::PATH, [_, ..]) => Geometry::Path(Path { points, is_closed }),
            (TypeId::POLYGON, [_, ..]) => Geometry::Polygon(Polygon::new(points)),
            _ => return Err(invalid_binary()),
        })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let numbers: Vec<f64> = match self {
            Geometry::Segment(segment) => segment.0.concat(),
            Geometry::Line(line) => line.0.to_vec(),
            Geometry::Rectangle(corners) => [corners.high, corners.low].concat(),
            Geometry::Circle(circle) => vec![circle.center[0], circle.center[1], circle.radius],
            Geometry::Path(path) | Geometry::Polygon(Polygon(path)) => {
                out.extend((self.ty() == TypeId::PATH).then_some(u8::from(path.is_closed)));
                out.extend((path.points.len() as i32).to_be_bytes());
                path.points.concat()
            }
        };
        out.extend(numbers.into_iter().flat_map(f64::to_be_bytes));
    }

    pub(crate) fn size(&self) -> usize {
        match self {
            Geometry::Path(path) | Geometry::Polygon(Polygon(path)) => size_of_val(path.points.as_slice()),
            _ => size_of::<Geometry>(),
        }
    }
}

fn checked_line(coefficients: [f64; 3], kind: ErrorKind) -> Result<Line> {
    if is_zero(coefficients[0]) && is_zero(coefficients[1]) {
        return Err(Error::new(kind, "invalid line specification: A and B cannot both be zero"));
    }
    Ok(Line(coefficients))
}

fn write_points(before: &str, points: &[Xy], after: &str, out: &mut String) {
    for (index, point) in points.iter().enumerate() {
        out.push_str(if index == 0 { before } else { "," });
        Point(*point).write(out);
    }
    out.push_str(after);
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
    ty: TypeId,
}

impl Parser<'_> {
    fn require(&self, is_valid: bool) -> Result<()> {
        if is_valid { Ok(()) } else { Err(invalid_text(self.ty.info().name, self.text)) }
    }

    fn eat(&mut self, symbols: &[char]) -> bool {
        let rest = self.rest.trim_start_matches(is_space).strip_prefix(symbols);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, symbols: &[char]) -> Result<()> {
        let is_found = self.eat(symbols);
        self.require(is_found)
    }

    fn number(&mut self) -> Result<f64> {
        let (token, rest) = self.rest.split_at(self.rest.find([',', ')', ']', '}', '>']).unwrap_or(self.rest.len()));
        self.rest = rest;
        let number = float::parse_f64(token);
        self.require(!number.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidText))?;
        number
    }

    fn number_before(&mut self, symbol: char) -> Result<f64> {
        let number = self.number()?;
        self.expect(&[symbol]).map(|()| number)
    }

    /// Reads a point and the optional comma after it.
    fn point(&mut self) -> Result<Xy> {
        let is_enclosed = self.eat(&['(']);
        let point = [self.number_before(',')?, if is_enclosed { self.number_before(')')? } else { self.number()? }];
        self.eat(&[',']);
        Ok(point)
    }

    fn at_two_parentheses(&self) -> bool {
        self.rest.chars().filter(|c| !is_space(*c)).take(2).eq(['(', '('])
    }

    fn path(&mut self, count: usize) -> Result<Path> {
        let is_open = !matches!(self.ty, TypeId::BOX | TypeId::POLYGON) && self.eat(&['[']);
        let is_enclosed =
            !is_open && (self.at_two_parentheses() || self.rest.matches('(').count() == 1) && self.eat(&['(']);
        let points: Vec<Xy> = (0..count).map(|_| self.point()).collect::<Result<_>>()?;
        if is_open {
            self.expect(&[']', ')'])?;
        } else if is_enclosed {
            self.expect(&[')'])?;
        }
        Ok(Path { points, is_closed: !is_open })
    }

    fn circle(&mut self) -> Result<Circle> {
        let is_enclosed = self.eat(&['<']) || (self.at_two_parentheses() && self.eat(&['(']));
        let center = self.point()?;
        let radius = self.number()?;
        if is_enclosed {
            self.expect(&['>', ')'])?;
        }
        self.require(radius >= 0.0 || radius.is_nan()).map(|()| Circle { center, radius })
    }
}
