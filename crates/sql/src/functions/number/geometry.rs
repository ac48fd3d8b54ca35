//! The functions, operators and casts of the geometric types.
//!
//! Invariant: the text of every result can be read back, because columns store that text.

use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::Point;
use crate::types::extended::geometry::plane::{
    TOLERANCE, Xy, add, difference, distance, divide, is_at_most, is_close, is_less, is_same, is_zero, length,
    midpoint, multiply, product, quotient, slope, sum,
};
use crate::types::extended::geometry::{Circle, Geometry, Line, Path, Polygon, Rectangle, Segment};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::f64::consts::{PI, SQRT_2, TAU};

pub(super) fn register(registry: &mut Registry) {
    register_points(registry);
    register_comparisons(registry);
    register_predicates(registry);
    register_measures(registry);
    register_constructors(registry);
    register_transformations(registry);
}

fn register_points(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "construct_point" (a: f64, b: f64) => Point([a, b]);
        "point_left" (a: &Point, b: &Point) => is_less(a.0[0], b.0[0]);
        "point_right" (a: &Point, b: &Point) => is_less(b.0[0], a.0[0]);
        "point_below" (a: &Point, b: &Point) => is_less(a.0[1], b.0[1]);
        "point_above" (a: &Point, b: &Point) => is_less(b.0[1], a.0[1]);
        "point_vert" (a: &Point, b: &Point) => is_close(a.0[0], b.0[0]);
        "point_horiz" (a: &Point, b: &Point) => is_close(a.0[1], b.0[1]);
        "point_eq" (a: &Point, b: &Point) => is_same(a.0, b.0);
        "point_ne" (a: &Point, b: &Point) => !is_same(a.0, b.0);
        "point_add" (a: &Point, b: &Point) => Point(sum(a.0, b.0)?);
        "point_sub" (a: &Point, b: &Point) => Point(difference(a.0, b.0)?);
        "point_mul" (a: &Point, b: &Point) => Point(product(a.0, b.0)?);
        "point_div" (a: &Point, b: &Point) => Point(quotient(a.0, b.0)?);
        "point_slope" (a: &Point, b: &Point) => slope(a.0, b.0)?;
        "point_distance" (a: &Point, b: &Point) => distance(a.0, b.0)?;
    }
}

fn register_comparisons(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "box_left" | "circle_left" | "poly_left" (a: &Geometry, b: &Geometry) => precedes(a, b, 0)?;
        "box_right" | "circle_right" | "poly_right" (a: &Geometry, b: &Geometry) => precedes(b, a, 0)?;
        "box_overleft" | "circle_overleft" | "poly_overleft" (a: &Geometry, b: &Geometry) =>
            bounds(a)?.high[0] <= bounds(b)?.high[0] + tolerance(a);
        "box_overright" | "circle_overright" | "poly_overright" (a: &Geometry, b: &Geometry) =>
            bounds(a)?.low[0] + tolerance(a) >= bounds(b)?.low[0];
        "box_below" | "circle_below" | "poly_below" (a: &Geometry, b: &Geometry) => precedes(a, b, 1)?;
        "box_above" | "circle_above" | "poly_above" (a: &Geometry, b: &Geometry) => precedes(b, a, 1)?;
        "box_overbelow" | "circle_overbelow" | "poly_overbelow" (a: &Geometry, b: &Geometry) =>
            bounds(a)?.high[1] <= bounds(b)?.high[1] + tolerance(a);
        "box_overabove" | "circle_overabove" | "poly_overabove" (a: &Geometry, b: &Geometry) =>
            bounds(a)?.low[1] + tolerance(a) >= bounds(b)?.low[1];
        "box_below_eq" (a: &Rectangle, b: &Rectangle) => is_at_most(a.high[1], b.low[1]);
        "box_above_eq" (a: &Rectangle, b: &Rectangle) => is_at_most(b.high[1], a.low[1]);
        "box_eq" | "circle_eq" | "path_n_eq" (a: &Geometry, b: &Geometry) => is_close(size(a)?, size(b)?);
        "circle_ne" (a: &Geometry, b: &Geometry) => (size(a)? - size(b)?).abs() > TOLERANCE;
        "box_lt" | "circle_lt" | "lseg_lt" | "path_n_lt" (a: &Geometry, b: &Geometry) => is_less(size(a)?, size(b)?);
        "box_gt" | "circle_gt" | "lseg_gt" | "path_n_gt" (a: &Geometry, b: &Geometry) => is_less(size(b)?, size(a)?);
        "box_le" | "circle_le" | "lseg_le" | "path_n_le" (a: &Geometry, b: &Geometry) => is_at_most(size(a)?, size(b)?);
        "box_ge" | "circle_ge" | "lseg_ge" | "path_n_ge" (a: &Geometry, b: &Geometry) => is_at_most(size(b)?, size(a)?);
        "lseg_eq" (a: &Segment, b: &Segment) => is_same(a.0[0], b.0[0]) && is_same(a.0[1], b.0[1]);
        "lseg_ne" (a: &Segment, b: &Segment) => !is_same(a.0[0], b.0[0]) || !is_same(a.0[1], b.0[1]);
        "line_eq" (a: &Line, b: &Line) => a.is_same(*b)?;
        "box_same" (a: &Rectangle, b: &Rectangle) => is_same(a.high, b.high) && is_same(a.low, b.low);
        "poly_same" (a: &Polygon, b: &Polygon) => a.is_same(b, &interrupt(call))?;
        "circle_same" (a: &Circle, b: &Circle) => is_same(a.center, b.center) && is_same([a.radius; 2], [b.radius; 2]);
    }
}

fn register_predicates(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "box_contain" (a: &Rectangle, b: &Rectangle) => a.encloses(*b);
        "box_contained" (b: &Rectangle, a: &Rectangle) => a.encloses(*b);
        "poly_contain" (a: &Polygon, b: &Polygon) => a.encloses(b, &interrupt(call))?;
        "poly_contained" (b: &Polygon, a: &Polygon) => a.encloses(b, &interrupt(call))?;
        "circle_contain" (a: &Circle, b: &Circle) =>
            is_at_most(distance(a.center, b.center)?, add(a.radius, -b.radius)?);
        "circle_contained" (b: &Circle, a: &Circle) =>
            is_at_most(distance(a.center, b.center)?, add(a.radius, -b.radius)?);
        "box_contain_pt" (a: &Rectangle, b: &Point) => a.contains(b.0);
        "on_pb" (b: &Point, a: &Rectangle) => a.contains(b.0);
        "path_contain_pt(path,point)" (a: &Path, b: &Point) => a.contains(b.0)?;
        "on_ppath" (b: &Point, a: &Path) => a.contains(b.0)?;
        "poly_contain_pt" (a: &Polygon, b: &Point) => a.0.contains(b.0)?;
        "pt_contained_poly" (b: &Point, a: &Polygon) => a.0.contains(b.0)?;
        "circle_contain_pt" (a: &Circle, b: &Point) => distance(a.center, b.0)? <= a.radius;
        "pt_contained_circle" (b: &Point, a: &Circle) => distance(a.center, b.0)? <= a.radius;
        "on_pl" (a: &Point, b: &Line) => b.contains(a.0)?;
        "on_ps" (a: &Point, b: &Segment) => b.contains(a.0)?;
        "on_sb" (a: &Segment, b: &Rectangle) => b.contains(a.0[0]) && b.contains(a.0[1]);
        "on_sl" (a: &Segment, b: &Line) => b.contains(a.0[0])? && b.contains(a.0[1])?;
        "box_overlap" (a: &Rectangle, b: &Rectangle) => a.overlaps(*b);
        "poly_overlap" (a: &Polygon, b: &Polygon) => a.overlaps(b, &interrupt(call))?;
        "circle_overlap" (a: &Circle, b: &Circle) =>
            is_at_most(distance(a.center, b.center)?, add(a.radius, b.radius)?);
        "inter_lb" (a: &Line, b: &Rectangle) => b.meets_line(*a)?;
        "inter_sb" (a: &Segment, b: &Rectangle) => b.meets(*a)?;
        "inter_sl" (a: &Segment, b: &Line) => a.line_crossing(*b)?.is_some();
        "path_inter" (a: &Path, b: &Path) => a.crosses(b, &interrupt(call))?;
        "line_intersect" (a: &Line, b: &Line) => a.crossing(*b)?.is_some();
        "line_parallel" (a: &Line, b: &Line) => a.crossing(*b)?.is_none();
        "line_perp" (a: &Line, b: &Line) => a.is_perpendicular(*b)?;
        "line_horizontal" (a: &Line) => is_zero(a.0[0]);
        "line_vertical" (a: &Line) => is_zero(a.0[1]);
        "lseg_intersect" (a: &Segment, b: &Segment) => a.crosses(*b)?;
        "lseg_parallel" (a: &Segment, b: &Segment) => is_close(a.slope()?, b.slope()?);
        "lseg_perp" (a: &Segment, b: &Segment) => is_close(a.slope()?, b.normal_slope()?);
        "lseg_horizontal" (a: &Segment) => is_close(a.0[0][1], a.0[1][1]);
        "lseg_vertical" (a: &Segment) => is_close(a.0[0][0], a.0[1][0]);
        "path_isclosed" (a: &Path) => a.is_closed;
        "path_isopen" (a: &Path) => !a.is_closed;
    }
}

fn register_measures(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "box_area" | "circle_area" | "lseg_length" (a: &Geometry) => size(a)?;
        "path_npoints" | "poly_npoints" (a: &Geometry) => size(a)? as i32;
        "box_width" (a: &Rectangle) => add(a.high[0], -a.low[0])?;
        "box_height" (a: &Rectangle) => add(a.high[1], -a.low[1])?;
        "circle_radius" (a: &Circle) => a.radius;
        "circle_diameter" (a: &Circle) => multiply(a.radius, 2.0)?;
        "path_area" (a: &Path) => a.is_closed.then(|| a.area()).transpose()?;
        "path_length" (a: &Path) => a.edges().try_fold(0.0, |total, edge| add(total, edge.length()?))?;
        "dist_bp" (a: &Rectangle, b: &Point) => a.nearest(b.0)?.1;
        "dist_pb" (b: &Point, a: &Rectangle) => a.nearest(b.0)?.1;
        "dist_lp" (a: &Line, b: &Point) => a.nearest(b.0)?.1;
        "dist_pl" (b: &Point, a: &Line) => a.nearest(b.0)?.1;
        "dist_sp" (a: &Segment, b: &Point) => a.nearest(b.0)?.1;
        "dist_ps" (b: &Point, a: &Segment) => a.nearest(b.0)?.1;
        "dist_bs" (a: &Rectangle, b: &Segment) => a.nearest_to_segment(*b)?.1;
        "dist_sb" (b: &Segment, a: &Rectangle) => a.nearest_to_segment(*b)?.1;
        "dist_sl" (a: &Segment, b: &Line) => a.nearest_to_line(*b)?.1;
        "dist_ls" (b: &Line, a: &Segment) => a.nearest_to_line(*b)?.1;
        "dist_pathp" (a: &Path, b: &Point) => a.distance(b.0)?;
        "dist_ppath" (b: &Point, a: &Path) => a.distance(b.0)?;
        "dist_polyp" (a: &Polygon, b: &Point) => a.distance(b.0)?;
        "dist_ppoly" (b: &Point, a: &Polygon) => a.distance(b.0)?;
        "dist_cpoint" (a: &Circle, b: &Point) => gap(distance(a.center, b.0)?, a.radius)?;
        "dist_pc" (b: &Point, a: &Circle) => gap(distance(a.center, b.0)?, a.radius)?;
        "dist_cpoly" (a: &Circle, b: &Polygon) => gap(b.distance(a.center)?, a.radius)?;
        "dist_polyc" (b: &Polygon, a: &Circle) => gap(b.distance(a.center)?, a.radius)?;
        "box_distance" (a: &Rectangle, b: &Rectangle) => distance(a.center()?, b.center()?)?;
        "circle_distance" (a: &Circle, b: &Circle) => gap(distance(a.center, b.center)?, add(a.radius, b.radius)?)?;
        "line_distance" (a: &Line, b: &Line) => a.distance(*b)?;
        "lseg_distance" (a: &Segment, b: &Segment) => a.nearest_to_segment(*b)?.1;
        "path_distance" (a: &Path, b: &Path) => a.distance_to_path(b, &interrupt(call))?;
        "poly_distance" (a: &Polygon, b: &Polygon) =>
            if a.overlaps(b, &interrupt(call))? { Some(0.0) } else { a.0.distance_to_path(&b.0, &interrupt(call))? };
        "close_pb" (a: &Point, b: &Rectangle) => found(b.nearest(a.0)?);
        "close_pl" (a: &Point, b: &Line) => found(b.nearest(a.0)?);
        "close_ps" (a: &Point, b: &Segment) => found(b.nearest(a.0)?);
        "close_sb" (a: &Segment, b: &Rectangle) => found(b.nearest_to_segment(*a)?);
        "close_ls" (a: &Line, b: &Segment) =>
            if a.slope()? == b.slope()? { None } else { found(b.nearest_to_line(*a)?) };
        "close_lseg" (a: &Segment, b: &Segment) =>
            if a.slope()? == b.slope()? { None } else { found(b.nearest_to_segment(*a)?) };
    }
}

fn register_constructors(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "box_center" (a: &Rectangle) => Point(a.center()?);
        "circle_center" (a: &Circle) => Point(a.center);
        "lseg_center" (a: &Segment) => Point(midpoint(a.0[0], a.0[1])?);
        "poly_center" (a: &Polygon) => Point(a.circle()?.center);
        "line_interpt" (a: &Line, b: &Line) => a.crossing(*b)?.map(Point);
        "lseg_interpt" (a: &Segment, b: &Segment) => a.crossing(*b)?.map(Point);
        "lseg_construct" (a: &Point, b: &Point) => Segment([a.0, b.0]);
        "box_diagonal" (a: &Rectangle) => Segment([a.high, a.low]);
        "line_construct_pp" (a: &Point, b: &Point) => Line::through(a.0, b.0, ErrorKind::InvalidParameterValue)?;
        "point_box" (a: &Point) => Rectangle::around(&[a.0]);
        "points_box" (a: &Point, b: &Point) => Rectangle::around(&[b.0, a.0]);
        "boxes_bound_box" (a: &Rectangle, b: &Rectangle) => Rectangle::around(&[a.high, a.low, b.high, b.low]);
        "box_intersect" (a: &Rectangle, b: &Rectangle) => a.overlaps(*b).then(|| intersection(a, b));
        "poly_box" | "spg_poly_quad_compress" (a: &Polygon) => a.0.bounds();
        "circle_box" (a: &Circle) => square(a.center, divide(a.radius, SQRT_2)?)?;
        "cr_circle" (a: &Point, b: f64) => circle(a.0, b)?;
        "box_circle" (a: &Rectangle) => circle(a.center()?, distance(a.center()?, a.high)?)?;
        "poly_circle" (a: &Polygon) => a.circle()?;
        "box_poly" (a: &Rectangle) => Polygon::new(a.corners().to_vec());
        "circle_poly" (a: i32, b: &Circle) => regular_polygon(a, b)?;
        "polygon(circle)" (a: &Circle) => regular_polygon(12, a)?;
        "path_poly" (a: &Path) => path_to_polygon(a)?;
        "poly_path" (a: &Polygon) => Path { points: a.0.points.clone(), is_closed: true };
        "path_close" (a: &Path) => Path { points: a.points.clone(), is_closed: true };
        "path_open" (a: &Path) => Path { points: a.points.clone(), is_closed: false };
        "path_add" (a: &Path, b: &Path) => concatenate(a, b)?;
    }
}

fn register_transformations(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "box_add" (a: &Rectangle, b: &Point) => Rectangle::around(&[sum(a.high, b.0)?, sum(a.low, b.0)?]);
        "path_add_pt" (a: &Path, b: &Point) => transform(a, b.0, sum)?;
        "circle_add_pt" (a: &Circle, b: &Point) => circle(sum(a.center, b.0)?, a.radius)?;
        "box_sub" (a: &Rectangle, b: &Point) => Rectangle::around(&[difference(a.high, b.0)?, difference(a.low, b.0)?]);
        "path_sub_pt" (a: &Path, b: &Point) => transform(a, b.0, difference)?;
        "circle_sub_pt" (a: &Circle, b: &Point) => circle(difference(a.center, b.0)?, a.radius)?;
        "box_mul" (a: &Rectangle, b: &Point) => Rectangle::around(&[product(a.high, b.0)?, product(a.low, b.0)?]);
        "path_mul_pt" (a: &Path, b: &Point) => transform(a, b.0, product)?;
        "circle_mul_pt" (a: &Circle, b: &Point) => circle(product(a.center, b.0)?, multiply(a.radius, length(b.0)?)?)?;
        "box_div" (a: &Rectangle, b: &Point) => Rectangle::around(&[quotient(a.high, b.0)?, quotient(a.low, b.0)?]);
        "path_div_pt" (a: &Path, b: &Point) => transform(a, b.0, quotient)?;
        "circle_div_pt" (a: &Circle, b: &Point) => circle(quotient(a.center, b.0)?, divide(a.radius, length(b.0)?)?)?;
    }
}

fn interrupt(call: &Call<'_>) -> impl Fn() -> Result<()> {
    move || call.environment.check_interrupt()
}

/// Returns what `<` compares: the area, the length or the number of points.
fn size(shape: &Geometry) -> Result<f64> {
    match shape {
        Geometry::Segment(segment) => segment.length(),
        Geometry::Rectangle(corners) => difference(corners.high, corners.low).and_then(|[x, y]| multiply(x, y)),
        Geometry::Circle(circle) => multiply(multiply(circle.radius, circle.radius)?, PI),
        Geometry::Path(path) | Geometry::Polygon(Polygon(path)) => Ok(path.points.len() as f64),
        Geometry::Line(_) => Err(Error::internal("a line has no size")),
    }
}

fn bounds(shape: &Geometry) -> Result<Rectangle> {
    match shape {
        Geometry::Rectangle(corners) => Ok(*corners),
        Geometry::Circle(circle) => square(circle.center, circle.radius),
        Geometry::Polygon(polygon) => Ok(polygon.0.bounds()),
        _ => Err(Error::internal("the shape has no position operators")),
    }
}

/// PostgreSQL compares the positions of polygons exactly.
fn tolerance(shape: &Geometry) -> f64 {
    if matches!(shape, Geometry::Polygon(_)) { 0.0 } else { TOLERANCE }
}

fn precedes(a: &Geometry, b: &Geometry, axis: usize) -> Result<bool> {
    Ok(bounds(a)?.high[axis] + tolerance(a) < bounds(b)?.low[axis])
}

fn gap(distance: f64, radius: f64) -> Result<f64> {
    Ok(add(distance, -radius)?.clamp(0.0, f64::INFINITY))
}

fn found((point, distance): (Xy, f64)) -> Option<Point> {
    (!distance.is_nan()).then_some(Point(point))
}

fn square(center: Xy, half_side: f64) -> Result<Rectangle> {
    Ok(Rectangle { high: sum(center, [half_side; 2])?, low: difference(center, [half_side; 2])? })
}

fn intersection(a: &Rectangle, b: &Rectangle) -> Rectangle {
    Rectangle { high: Rectangle::around(&[a.high, b.high]).low, low: Rectangle::around(&[a.low, b.low]).high }
}

fn circle(center: Xy, radius: f64) -> Result<Circle> {
    if radius < 0.0 {
        return Err(Error::unsupported("circles with a negative radius are not supported"));
    }
    Ok(Circle { center, radius })
}

fn regular_polygon(count: i32, circle: &Circle) -> Result<Polygon> {
    if is_zero(circle.radius) {
        return Err(Error::unsupported("cannot convert circle with radius zero to polygon"));
    }
    if count < 2 {
        return Err(Error::invalid_value("must request at least 2 points"));
    }
    check_value_size(count as usize * size_of::<Xy>())?;
    let points = (0..count).map(|index| {
        let angle = TAU / f64::from(count) * f64::from(index);
        sum(circle.center, [-multiply(circle.radius, angle.cos())?, multiply(circle.radius, angle.sin())?])
    });
    Ok(Polygon::new(points.collect::<Result<_>>()?))
}

fn path_to_polygon(path: &Path) -> Result<Polygon> {
    if !path.is_closed {
        return Err(Error::invalid_value("open path cannot be converted to polygon"));
    }
    Ok(Polygon::new(path.points.clone()))
}

fn concatenate(a: &Path, b: &Path) -> Result<Option<Path>> {
    check_value_size((a.points.len() + b.points.len()) * size_of::<Xy>())?;
    Ok((!a.is_closed && !b.is_closed)
        .then(|| Path { points: [&a.points[..], &b.points[..]].concat(), is_closed: false }))
}

fn transform(path: &Path, operand: Xy, operation: fn(Xy, Xy) -> Result<Xy>) -> Result<Path> {
    let points = path.points.iter().map(|point| operation(*point, operand));
    Ok(Path { points: points.collect::<Result<_>>()?, is_closed: path.is_closed })
}
