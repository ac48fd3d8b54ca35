//! Generates calls of window functions.
//!
//! Invariant: a call whose result depends on the order of peers is sorted by all values of the row. Peers are then
//! identical rows. A query has at most one such call, because two could number identical rows differently.

use super::expr::{aggregate, operand};
use super::generator::{Generator, Scope, Ty, Value};

/// Returns a call that may depend on the order of peers if `positional`. `values` must describe the whole row.
pub(super) fn call(g: &mut Generator, ty: Ty, values: &[Value], positional: bool) -> String {
    let partition = if g.chance(50) { format!("PARTITION BY {} ", g.pick(values).sql) } else { String::new() };
    let mut keys = g.subset(values, if positional { 2 } else { 1 });
    let allows_range_offset = !positional && matches!(keys[0].ty, Ty::Int | Ty::Numeric);
    if positional {
        keys.extend_from_slice(values);
    }
    let order: Vec<String> = keys.iter().map(|key| format!("{}{}", key.sql, direction(g))).collect();
    let frame = match g.below(4) {
        0 => String::new(),
        1 => frame(g, "RANGE", allows_range_offset),
        2 | 3 if positional => frame(g, "ROWS", true),
        _ => frame(g, "GROUPS", true),
    };
    let over = format!(" OVER ({partition}ORDER BY {}{frame})", order.join(", "));
    let scope = Scope::new(values.to_vec(), &[]);
    let argument = format!("({})::{}", operand(g, ty, &scope), ty.sql());
    match g.below(8) {
        0 if ty == Ty::Int && positional => format!("{}{over}", g.pick(&["row_number()", "ntile(3)"])),
        0 | 1 if ty == Ty::Int => format!("{}{over}", g.pick(&["rank()", "dense_rank()"])),
        1 if ty == Ty::Numeric => format!("({}{over})::{}", g.pick(&["percent_rank()", "cume_dist()"]), ty.sql()),
        2 if positional => format!("{}({argument}){over}", g.pick(&["lag", "lead", "first_value", "last_value"])),
        3 if positional => format!("nth_value({argument}, {}){over}", 1 + g.below(3)),
        4 if positional => {
            let name = g.pick(&["lag", "lead"]);
            let offset = g.pick(&["0", "1", "2", "-1"]);
            format!("{name}({argument}, {offset}, {}){over}", operand(g, ty, &scope))
        }
        _ => aggregate(g, ty, values, &over),
    }
}

/// Returns the end of a sort key.
pub(super) fn direction(g: &mut Generator) -> &'static str {
    g.pick(&["", "", " DESC", " NULLS FIRST", " DESC NULLS LAST"])
}

fn frame(g: &mut Generator, unit: &str, allows_offset: bool) -> String {
    let preceding = format!("{} PRECEDING", g.below(3));
    let following = format!("{} FOLLOWING", g.below(3));
    let bounds = if allows_offset {
        vec!["UNBOUNDED PRECEDING", preceding.as_str(), "CURRENT ROW", following.as_str(), "UNBOUNDED FOLLOWING"]
    } else {
        vec!["UNBOUNDED PRECEDING", "CURRENT ROW", "UNBOUNDED FOLLOWING"]
    };
    let start = g.below(bounds.len() - 1);
    let end = g.pick(&bounds[start.max(1)..]);
    let exclusion =
        if g.chance(40) { g.pick(&[" EXCLUDE CURRENT ROW", " EXCLUDE GROUP", " EXCLUDE TIES"]) } else { "" };
    format!(" {unit} BETWEEN {} AND {end}{exclusion}", bounds[start])
}
