//! Stored expressions as `pg_get_expr` prints them.

use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{ExprKind, Literal};
use atoll_sql::types::Type;

/// Formats the default of a column of type `ty`, adding a cast to the constants that have one in PostgreSQL.
pub fn default_expression(sql: &str, ty: &Type) -> String {
    let ty = Type::from(ty.id);
    match parse_expression(sql).as_ref().map(|expr| &expr.kind) {
        Ok(ExprKind::Literal(Literal::String(text))) => format!("'{}'::{ty}", text.replace('\'', "''")),
        Ok(ExprKind::Literal(Literal::Null)) => format!("NULL::{ty}"),
        Ok(ExprKind::Literal(Literal::Integer(value))) if *value < 0 => format!("'{value}'::integer"),
        Ok(ExprKind::Literal(Literal::Number(text))) if text.starts_with('-') => {
            format!("'{text}'::{}", if text.parse::<i64>().is_ok() { "bigint" } else { "numeric" })
        }
        _ => sql.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_sql::catalog::TypeId;

    #[test]
    fn defaults_match_postgresql() {
        for (sql, ty, expected) in [
            ("'it''s'", Type::with_modifier(TypeId::VARCHAR, 14), "'it''s'::character varying"),
            (r"E'a\\b'", TypeId::BPCHAR.into(), r"'a\b'::bpchar"),
            ("-1", TypeId::INT8.into(), "'-1'::integer"),
            ("-1.5", TypeId::FLOAT8.into(), "'-1.5'::numeric"),
            ("now()", TypeId::TIMESTAMPTZ.into(), "now()"),
        ] {
            assert_eq!(default_expression(sql, &ty), expected);
        }
    }
}
