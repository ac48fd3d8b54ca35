//! Rewrites the conditions with which clients search the catalogs as equalities of columns and as prefixes, which
//! [keys](super::keys) serve.
//!
//! Invariant: every expression keeps its value.

use atoll_sql::algebra::{ColumnId, Conversion, Expr, ExprKind, FunctionCall, Relation};
use atoll_sql::catalog::{TypeId, functions_named};
use atoll_sql::stack;

/// Rewrites the expressions of a relation, also in its subqueries.
pub(crate) fn expose_keys(relation: &mut Relation) {
    relation.walk_exprs_mut(&mut |root| {
        root.walk_mut(&mut |expr| match &mut expr.kind {
            ExprKind::Subquery(subquery) => stack::grow(|| expose_keys(&mut subquery.relation)),
            ExprKind::Call(call) => {
                compare_with_literal(call);
                remove_casts(call);
            }
            ExprKind::Any(call) => remove_casts(call),
            _ => {}
        });
        let mut conditions: Vec<Expr> = root.conjuncts().into_iter().filter_map(implied_prefix).collect();
        conditions.extend(root.conjuncts().into_iter().flat_map(implied_lists));
        if !conditions.is_empty() {
            conditions.push(std::mem::take(root));
            *root = Expr::conjunction(conditions);
        }
    });
}

/// Returns a list of values for each name or OID that all alternatives of an OR compare with a value. A condition such
/// as `(nspname, relname) IN (…)` reads several tables, but each list can be tested in the scan of one.
fn implied_lists(condition: &Expr) -> Vec<Expr> {
    let ExprKind::Or(alternatives) = &condition.kind else { return Vec::new() };
    let alternatives: Vec<Vec<&Expr>> = alternatives.iter().map(Expr::conjuncts).collect();
    let list = |column: ColumnId| {
        let equality =
            |conjuncts: &Vec<&Expr>| conjuncts.iter().copied().find(|own| fixed_key(own) == Some(column)).cloned();
        let equalities = alternatives.iter().map(equality).collect::<Option<_>>()?;
        Some(Expr::new(ExprKind::Or(equalities), TypeId::BOOL, condition.position))
    };
    let first = alternatives.first().filter(|_| alternatives.iter().any(|conjuncts| conjuncts.len() > 1));
    first.into_iter().flatten().filter_map(|conjunct| list(fixed_key(conjunct)?)).collect()
}

/// Returns the column of the type `name` or `oid` that a condition equates with a constant or a parameter.
fn fixed_key(condition: &Expr) -> Option<ColumnId> {
    let (column, value) = condition.as_equality()?;
    let is_plain = !value.any(&mut |part| {
        !matches!(part.kind, ExprKind::Constant(_) | ExprKind::Parameter(_) | ExprKind::Convert(Conversion::Relabel, _))
    });
    column.as_column().filter(|_| is_plain && matches!(column.ty.id, TypeId::NAME | TypeId::OID))
}

/// Returns the LIKE condition that follows from a pattern such as the `^(t.*)$` that psql sends for `\d t*`.
fn implied_prefix(condition: &Expr) -> Option<Expr> {
    let ExprKind::Call(call) = &condition.kind else { return None };
    let ("nameregexeq", [name, pattern]) = (call.function.implementation, call.arguments.as_slice()) else {
        return None;
    };
    name.as_column()?;
    let prefix = regex_prefix(pattern.as_constant()?.try_get::<&str>()?)?;
    let pattern = Expr::constant(format!("{}%", prefix.replace('_', "\\_")), TypeId::TEXT);
    let like = FunctionCall::new(functions_named("namelike").first()?, vec![name.clone(), pattern]);
    Some(Expr::new(ExprKind::Call(like), TypeId::BOOL, condition.position))
}

/// Returns a text with which every match of a regular expression starts.
fn regex_prefix(pattern: &str) -> Option<&str> {
    let inner = pattern.strip_prefix('^')?;
    let inner = inner.strip_prefix('(').and_then(|rest| rest.strip_suffix(")$")).unwrap_or(inner);
    let (literal, rest) =
        inner.split_at(inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len()));
    // A quantifier makes the last character optional.
    let length = literal.len().checked_sub(usize::from(rest.starts_with(['*', '?', '{'])))?;
    (length > 0 && !rest.contains(['|', '(', ')'])).then(|| &literal[..length])
}

/// Replaces a pattern that matches only one name, such as the `^(t)$` that psql sends for `\d t`.
fn compare_with_literal(call: &mut FunctionCall) {
    let [_, pattern] = call.arguments.as_slice() else { return };
    let Some(pattern) = pattern.as_constant().and_then(|pattern| pattern.try_get::<&str>()) else { return };
    let literal = match call.function.implementation {
        "nameregexeq" => regex_literal(pattern).map(str::to_owned),
        "namelike" => like_literal(pattern),
        _ => None,
    };
    if let Some(literal) = literal {
        call.arguments[1] = Expr::constant(literal, TypeId::TEXT);
        use_equality(call, "nameeqtext", [TypeId::NAME, TypeId::TEXT]);
    }
}

fn regex_literal(pattern: &str) -> Option<&str> {
    let inner = pattern.strip_prefix('^')?.strip_suffix('$')?;
    let inner = inner.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or(inner);
    inner.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | ' ')).then_some(inner)
}

fn like_literal(pattern: &str) -> Option<String> {
    let mut literal = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        literal.push(match character {
            '%' | '_' => return None,
            '\\' => characters.next()?,
            other => other,
        });
    }
    Some(literal)
}

/// Removes the casts of columns from `name` to `text`, and from `oid` to one of its aliases, within an equality.
fn remove_casts(call: &mut FunctionCall) {
    let (Some("="), &[left, right]) = (call.comparison(), call.argument_types.as_slice()) else { return };
    let mut types = [left, right];
    for (argument, ty) in call.arguments.iter_mut().zip(&mut types) {
        if let Some(column) = name_column(argument).or_else(|| oid_column(argument)).cloned() {
            *ty = column.ty.id;
            *argument = column;
        }
    }
    match types {
        _ if types == [left, right] => {}
        [TypeId::NAME, TypeId::NAME] => use_equality(call, "nameeq", types),
        [TypeId::NAME, _] => use_equality(call, "nameeqtext", types),
        _ => use_equality(call, "texteqname", types),
    }
}

fn use_equality(call: &mut FunctionCall, function: &str, types: [TypeId; 2]) {
    let function = *functions_named(function).first().expect("the comparisons of names are built in");
    let arguments = std::mem::take(&mut call.arguments);
    *call = FunctionCall { argument_types: types.to_vec(), ..FunctionCall::new(function, arguments) };
}

/// Returns the column in `column::text`, if it is a `name`.
fn name_column(expr: &Expr) -> Option<&Expr> {
    let ExprKind::Call(cast) = &expr.kind else { return None };
    let is_cast = cast.function.implementation == "name_text" && expr.ty.id == TypeId::TEXT;
    cast.arguments.first().filter(|column| is_cast && column.as_column().is_some())
}

/// Returns the column in `column::regclass::oid` and the like, if it is an `oid`.
fn oid_column(expr: &Expr) -> Option<&Expr> {
    let ExprKind::Convert(Conversion::Relabel, alias) = &expr.kind else { return None };
    let ExprKind::Call(input) = &alias.kind else { return None };
    let ExprKind::Convert(Conversion::ViaText, column) = &input.arguments.first()?.kind else { return None };
    let is_input = input.routine.is_none()
        && matches!(
            input.function.name,
            "regclassin" | "regnamespacein" | "regprocedurein" | "regprocin" | "regtypein"
        );
    let keeps_type = expr.ty.id == TypeId::OID && column.ty.id == TypeId::OID;
    (is_input && keeps_type && column.as_column().is_some()).then_some(&**column)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_with_one_match_are_literals() {
        assert_eq!(["^(a_1)$", "^é b$", "^()$"].map(regex_literal), [Some("a_1"), Some("é b"), Some("")]);
        for pattern in ["^(a.*)$", "^(a|b)$", "^(a)(b)$", "^(a$", "a$", "^a", "^a\\$", "^(?i)a$"] {
            assert_eq!(regex_literal(pattern), None, "{pattern}");
        }
        assert_eq!(like_literal("a\\_b\\\\").as_deref(), Some("a_b\\"));
        assert_eq!(["a_b", "a%", "a\\"].map(like_literal), [None, None, None]);
    }

    #[test]
    fn a_prefix_holds_for_every_match() {
        assert_eq!(["^(a_1.*)$", "^ab?c", "^abé"].map(regex_prefix), [Some("a_1"), Some("a"), Some("ab")]);
        for pattern in ["ab", "^a*", "^(ab)?c", "^(ab)*(c)$", "^ab|c", "^(a.*|b)$", "^(?i)a", "^ab(?#x)?"] {
            assert_eq!(regex_prefix(pattern), None, "{pattern}");
        }
    }
}
