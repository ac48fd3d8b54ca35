//! Intersection, containment and distance of shapes.
//!
//! Invariant: operations round as PostgreSQL's do, and of equally near points the first one counts.

use super::plane::{
    Xy, add, difference, distance, divide, is_at_most, is_close, is_same, is_zero, length, midpoint, multiply, slope,
    sum,
};
use super::{Circle, Line, Path, Polygon, Rectangle, Segment};
use crate::types::float;
use atoll_model::{Error, ErrorKind, Result};

/// The point of a shape that is nearest to another shape, and their distance.
type Nearest = (Xy, f64);

/// Fails if the statement is cancelled. Operations that take quadratic time call it.
type Interrupt<'a> = &'a dyn Fn() -> Result<()>;

/// Returns the nearest candidate. Without candidates, the distance is zero.
fn nearest(candidates: impl IntoIterator<Item = Result<Nearest>>) -> Result<Nearest> {
    let mut candidates = candidates.into_iter();
    let first = candidates.next().transpose()?.unwrap_or_default();
    candidates
        .try_fold(first, |best, next| next.map(|next| if float::compare(next.1, best.1).is_lt() { next } else { best }))
}

fn any(tests: impl IntoIterator<Item = Result<bool>>) -> Result<bool> {
    tests.into_iter().find(|test| !matches!(test, Ok(false))).unwrap_or(Ok(false))
}

fn determinant([a, b]: Xy, [c, d]: Xy) -> Result<f64> {
    add(multiply(a, d)?, -multiply(b, c)?)
}

fn positive_zero(value: f64) -> f64 {
    if value == 0.0 { 0.0 } else { value }
}

impl Line {
    fn with_slope([x, y]: Xy, slope: f64) -> Result<Line> {
        Ok(Line(if slope.is_infinite() {
            [-1.0, 0.0, x]
        } else if slope == 0.0 {
            [0.0, -1.0, y]
        } else {
            [slope, -1.0, positive_zero(add(y, -multiply(slope, x)?)?)]
        }))
    }

    /// Fails with `kind` if the points are the same.
    pub(crate) fn through(a: Xy, b: Xy, kind: ErrorKind) -> Result<Line> {
        if is_same(a, b) {
            return Err(Error::new(kind, "invalid line specification: must be two distinct points"));
        }
        Segment([a, b]).line()
    }

    pub(crate) fn slope(self) -> Result<f64> {
        if is_zero(self.0[0]) { Ok(0.0) } else { slope([-self.0[1], self.0[0]], [0.0; 2]) }
    }

    pub(crate) fn contains(self, [x, y]: Xy) -> Result<bool> {
        Ok(is_zero(add(add(multiply(self.0[0], x)?, multiply(self.0[1], y)?)?, self.0[2])?))
    }

    pub(crate) fn crossing(self, other: Line) -> Result<Option<Xy>> {
        let ([a, b, c], [d, e, f]) = if is_zero(self.0[1]) { (other.0, self.0) } else { (self.0, other.0) };
        if is_zero(b) || is_close(d, multiply(a, divide(e, b)?)?) {
            return Ok(None);
        }
        let x = divide(determinant([b, c], [e, f])?, determinant([a, b], [d, e])?)?;
        Ok(Some([x, divide(-add(multiply(a, x)?, c)?, b)?].map(positive_zero)))
    }

    pub(crate) fn nearest(self, point: Xy) -> Result<Nearest> {
        match Line::with_slope(point, slope([self.0[0], self.0[1]], [0.0; 2])?)?.crossing(self)? {
            Some(foot) => Ok((foot, distance(foot, point)?)),
            None => Ok((point, f64::NAN)),
        }
    }

    pub(crate) fn distance(self, other: Line) -> Result<f64> {
        if self.crossing(other)?.is_some() {
            return Ok(0.0);
        }
        let is_usable = |value: f64| !is_zero(value) && !value.is_nan();
        let pair = self.0.into_iter().zip(other.0).take(2).find(|&(a, b)| is_usable(a) && is_usable(b));
        let ratio = pair.map_or(Ok(1.0), |(a, b)| divide(a, b))?;
        divide(add(self.0[2], -multiply(ratio, other.0[2])?)?.abs(), length([self.0[0], self.0[1]])?)
    }

    pub(crate) fn is_same(self, other: Line) -> Result<bool> {
        let pairs = || self.0.into_iter().zip(other.0);
        if pairs().any(|(a, b)| a.is_nan() || b.is_nan()) {
            return Ok(pairs().all(|(a, b)| float::compare(a, b).is_eq()));
        }
        let ratio = pairs().find(|pair| !is_zero(pair.1)).map_or(Ok(1.0), |(a, b)| divide(a, b))?;
        Ok(!any(pairs().map(|(a, b)| multiply(ratio, b).map(|b| !is_close(a, b))))?)
    }

    pub(crate) fn is_perpendicular(self, other: Line) -> Result<bool> {
        let [a, b, _] = self.0;
        let [c, d, _] = other.0;
        match [(a, d), (c, b), (b, c), (d, a)].into_iter().find(|pair| is_zero(pair.0)) {
            Some((_, opposite)) => Ok(is_zero(opposite)),
            None => Ok(is_close(divide(multiply(a, c)?, multiply(b, d)?)?, -1.0)),
        }
    }
}

impl Segment {
    pub(crate) fn length(self) -> Result<f64> {
        distance(self.0[0], self.0[1])
    }

    pub(crate) fn slope(self) -> Result<f64> {
        slope(self.0[0], self.0[1])
    }

    pub(crate) fn normal_slope(self) -> Result<f64> {
        let [[a, b], [c, d]] = self.0;
        if is_close(a, c) { Ok(0.0) } else { slope([d, a], [b, c]) }
    }

    fn line(self) -> Result<Line> {
        Line::with_slope(self.0[0], self.slope()?)
    }

    pub(crate) fn contains(self, point: Xy) -> Result<bool> {
        Ok(is_close(distance(point, self.0[0])? + distance(point, self.0[1])?, self.length()?))
    }

    pub(crate) fn line_crossing(self, line: Line) -> Result<Option<Xy>> {
        let Some(point) = self.line()?.crossing(line)? else { return Ok(None) };
        Ok(self.contains(point)?.then(|| self.0.into_iter().find(|end| is_same(*end, point)).unwrap_or(point)))
    }

    pub(crate) fn crossing(self, other: Segment) -> Result<Option<Xy>> {
        let Some(point) = self.line_crossing(other.line()?)? else { return Ok(None) };
        Ok(other.contains(point)?.then_some(point))
    }

    pub(crate) fn crosses(self, other: Segment) -> Result<bool> {
        Ok(self.crossing(other)?.is_some())
    }

    pub(crate) fn nearest_to_line(self, line: Line) -> Result<Nearest> {
        if let Some(point) = self.line_crossing(line)? {
            return Ok((point, 0.0));
        }
        let first = line.nearest(self.0[0])?.1;
        let second = line.nearest(self.0[1])?.1;
        Ok(if first < second { (self.0[0], first) } else { (self.0[1], second) })
    }

    pub(crate) fn nearest(self, point: Xy) -> Result<Nearest> {
        let (foot, _) = self.nearest_to_line(Line::with_slope(point, self.normal_slope()?)?)?;
        Ok((foot, distance(foot, point)?))
    }

    pub(crate) fn nearest_to_segment(self, other: Segment) -> Result<Nearest> {
        if let Some(point) = self.crossing(other)? {
            return Ok((point, 0.0));
        }
        let own_ends = self.0.map(|end| other.nearest(end).map(|found| (end, found.1)));
        nearest(other.0.into_iter().map(|end| self.nearest(end)).chain(own_ends))
    }
}

impl Rectangle {
    /// Returns the bounding box of at least one point. NaN is the greatest coordinate.
    pub(crate) fn around(points: &[Xy]) -> Rectangle {
        let mut high = points[0];
        let mut low = points[0];
        for (axis, value) in points.iter().flat_map(|point| point.iter().copied().enumerate()) {
            if float::compare(value, high[axis]).is_gt() {
                high[axis] = value;
            } else if float::compare(value, low[axis]).is_le() {
                low[axis] = value;
            }
        }
        Rectangle { high, low }
    }

    pub(crate) fn center(self) -> Result<Xy> {
        midpoint(self.high, self.low)
    }

    pub(crate) fn corners(self) -> [Xy; 4] {
        [self.low, [self.low[0], self.high[1]], self.high, [self.high[0], self.low[1]]]
    }

    fn edges(self) -> [Segment; 4] {
        let [a, b, c, d] = self.corners();
        [[a, b], [c, b], [a, d], [c, d]].map(Segment)
    }

    pub(crate) fn contains(self, [x, y]: Xy) -> bool {
        (self.low[0]..=self.high[0]).contains(&x) && (self.low[1]..=self.high[1]).contains(&y)
    }

    pub(crate) fn encloses(self, other: Rectangle) -> bool {
        self.overlaps(Rectangle { high: other.low, low: other.high })
    }

    pub(crate) fn overlaps(self, other: Rectangle) -> bool {
        (0..2).all(|axis| is_at_most(self.low[axis], other.high[axis]) && is_at_most(other.low[axis], self.high[axis]))
    }

    pub(crate) fn meets_line(self, line: Line) -> Result<bool> {
        any(self.edges().map(|edge| edge.line_crossing(line).map(|point| point.is_some())))
    }

    pub(crate) fn meets(self, segment: Segment) -> Result<bool> {
        Ok(self.overlaps(Rectangle::around(&segment.0))
            && (segment.0.into_iter().any(|end| self.contains(end))
                || any(self.edges().map(|edge| edge.crosses(segment)))?))
    }

    pub(crate) fn nearest(self, point: Xy) -> Result<Nearest> {
        if self.contains(point) { Ok((point, 0.0)) } else { nearest(self.edges().map(|edge| edge.nearest(point))) }
    }

    pub(crate) fn nearest_to_segment(self, segment: Segment) -> Result<Nearest> {
        if self.meets(segment)? {
            return Ok((segment.nearest(self.center()?)?.0, 0.0));
        }
        nearest(self.edges().map(|edge| edge.nearest_to_segment(segment)))
    }
}

impl Path {
    /// Returns the edges, starting with the one that closes the path.
    pub(crate) fn edges(&self) -> impl Iterator<Item = Segment> {
        let starts = self.points.last().into_iter().chain(&self.points);
        starts.zip(&self.points).map(|(a, b)| Segment([*a, *b])).skip(usize::from(!self.is_closed))
    }

    pub(crate) fn bounds(&self) -> Rectangle {
        Rectangle::around(&self.points)
    }

    pub(crate) fn area(&self) -> Result<f64> {
        let mut doubled = 0.0;
        for Segment([a, b]) in self.edges().skip(1).chain(self.edges().take(1)) {
            doubled = add(add(doubled, multiply(a[0], b[1])?)?, -multiply(a[1], b[0])?)?;
        }
        divide(doubled.abs(), 2.0)
    }

    /// Returns true if the point is on the path, or if a closed path winds around it.
    pub(crate) fn contains(&self, point: Xy) -> Result<bool> {
        if !self.is_closed {
            return any(self.edges().map(|edge| edge.contains(point)));
        }
        let sign = |value: f64| -> i32 {
            if is_zero(value) {
                0
            } else if value > 0.0 {
                1
            } else {
                -1
            }
        };
        // Counts the crossings of the ray to the right twice, and edges that end on it once.
        let mut winding = 0;
        for Segment([from, to]) in self.edges() {
            let from = difference(from, point)?;
            let to = difference(to, point)?;
            let [x0, y0] = from.map(sign);
            let [x1, y1] = to.map(sign);
            let side = match (y0, y1) {
                (0, 0) if x0 != x1 => 0,
                (_, 0) => x1,
                (0, _) => x0,
                _ if y0 == y1 => continue,
                _ if x0 == x1 && x0 != 0 => x0,
                _ => y0 * sign(determinant(difference(to, from)?, to)?),
            };
            match side {
                0 => return Ok(true),
                1 => winding += y1 - y0,
                _ => {}
            }
        }
        Ok(winding != 0)
    }

    pub(crate) fn crosses(&self, other: &Path, check: Interrupt<'_>) -> Result<bool> {
        let crossings = self.edges().map(|a| check().and_then(|()| any(other.edges().map(|b| a.crosses(b)))));
        Ok(self.bounds().overlaps(other.bounds()) && any(crossings)?)
    }

    pub(crate) fn distance(&self, point: Xy) -> Result<f64> {
        Ok(nearest(self.edges().map(|edge| edge.nearest(point)))?.1)
    }

    pub(crate) fn distance_to_path(&self, other: &Path, check: Interrupt<'_>) -> Result<Option<f64>> {
        let from_edge = |a: Segment| check().and_then(|()| nearest(other.edges().map(|b| a.nearest_to_segment(b))));
        let found = nearest(self.edges().map(from_edge))?;
        Ok(self.edges().zip(other.edges()).next().map(|_| found.1))
    }
}

impl Polygon {
    pub(crate) fn new(points: Vec<Xy>) -> Polygon {
        Polygon(Path { points, is_closed: true })
    }

    pub(crate) fn distance(&self, point: Xy) -> Result<f64> {
        if self.0.contains(point)? {
            return Ok(0.0);
        }
        let closing = self.0.edges().take(1).map(|Segment([a, b])| Segment([b, a]));
        Ok(nearest(closing.chain(self.0.edges().skip(1)).map(|edge| edge.nearest(point)))?.1)
    }

    pub(crate) fn overlaps(&self, other: &Polygon, check: Interrupt<'_>) -> Result<bool> {
        let a = &self.0;
        let b = &other.0;
        Ok(a.bounds().overlaps(b.bounds())
            && (a.crosses(b, check)? || b.contains(a.points[0])? || a.contains(b.points[0])?))
    }

    /// Cuts the edges of `other` at the boundary. Each piece is then entirely inside or entirely outside.
    pub(crate) fn encloses(&self, other: &Polygon, check: Interrupt<'_>) -> Result<bool> {
        if !self.0.bounds().encloses(other.0.bounds()) {
            return Ok(false);
        }
        for edge in other.0.edges() {
            let mut cuts = vec![(0.0, edge.0[0]), (edge.length()?, edge.0[1])];
            for own in self.0.edges() {
                if let Some(cut) = edge.crossing(own)? {
                    cuts.push((distance(edge.0[0], cut)?, cut));
                }
            }
            cuts.sort_by(|a, b| float::compare(a.0, b.0));
            for piece in cuts.windows(2) {
                check()?;
                if !self.0.contains(midpoint(piece[0].1, piece[1].1)?)? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Compares the points, from any start and in either direction.
    pub(crate) fn is_same(&self, other: &Polygon, check: Interrupt<'_>) -> Result<bool> {
        let a = &self.0.points;
        let b = &other.0.points;
        let agree = |start: usize, step: usize| {
            a.iter().enumerate().all(|(index, point)| is_same(*point, b[(start + index * step) % b.len()]))
        };
        let rotations = (0..b.len()).map(|start| check().map(|()| agree(start, 1) || agree(start, b.len() - 1)));
        Ok(a.len() == b.len() && any(rotations)?)
    }

    /// Returns the circle with the mean of the points and their mean distance from it.
    pub(crate) fn circle(&self) -> Result<Circle> {
        let points = &self.0.points;
        let count = self.0.points.len() as f64;
        let [x, y] = points.iter().copied().try_fold([0.0; 2], sum)?;
        let center = [divide(x, count)?, divide(y, count)?];
        let total = points.iter().try_fold(0.0, |total, point| add(total, distance(*point, center)?))?;
        Ok(Circle { center, radius: divide(total, count)? })
    }
}
