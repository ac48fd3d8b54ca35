//! Statements that differ only in their constants share a plan: `WHERE id = 17` runs as `WHERE id = $1`.
//!
//! Invariant: a statement uses its template only if each constant is certainly a valid value of its parameter's type.
//! Otherwise it is bound as it was written, so its errors refer to the client's text.

use super::bound::{Bound, Kind};
use super::plans::{MAX_STATEMENT_BYTES, PlanCache};
use crate::pg::parse::{self, Statement};
use atoll_model::{SqlType, Value, Zone, text};
use atoll_ports::session::{Parsed, Prepared};
use atoll_sql::syntax::{Constant, Template};
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

/// Takes the place of the syntax tree of a statement whose template has been parsed.
pub(super) struct Templated {
    pub(super) template: Parsed,
    constants: Vec<Constant>,
}

/// A statement that runs as its template with these parameters.
pub(super) struct Instance {
    pub(super) of: Arc<Prepared>,
    pub(super) constants: Vec<Value>,
}

impl Templated {
    /// Returns the only statement of a text and its offset in bytes, if it has a valid template.
    pub(super) fn parse(sql: &str, cache: &PlanCache) -> Option<(Parsed, usize)> {
        let Template { text, constants, span } = (sql.len() <= MAX_STATEMENT_BYTES).then(|| Template::of(sql))??;
        let template = cache.parsed(&text).or_else(|| {
            let statement = parse::parse(&text).ok()?.pop()?.statement;
            // Such a statement raises a warning each time.
            crate::ddl::types_with_excess_precision(&statement).is_empty().then_some(())?;
            let template = Parsed { sql: text.as_str().into(), tree: Arc::new(statement) };
            cache.insert_parsed(&text, &template);
            Some(template)
        })?;
        Some((Parsed { sql: sql[span.clone()].into(), tree: Arc::new(Templated { template, constants }) }, span.start))
    }

    /// Returns the parameter types with which the template must be bound.
    pub(super) fn declared_types(&self) -> Vec<Option<SqlType>> {
        self.constants
            .iter()
            .map(|constant| matches!(constant, Constant::Integer(_)).then_some(SqlType::Int4))
            .collect()
    }

    /// Prepares the statement as an instance of its bound template.
    pub(super) fn instance(&self, sql: &Arc<str>, of: Arc<Prepared>) -> Option<Arc<Prepared>> {
        let bound = of.plan.downcast_ref::<Bound>().filter(|bound| treats_parameters_as_constants(bound))?;
        let constants = self.constants.iter().zip(&of.param_types);
        let constants =
            constants.map(|(constant, ty)| value(constant, ty, &bound.identity.zone)).collect::<Option<_>>()?;
        Some(Arc::new(Prepared {
            sql: sql.clone(),
            param_types: vec![],
            oid_params: vec![],
            columns: of.columns.clone(),
            returns_rows: of.returns_rows,
            plan: Arc::new(Instance { of, constants }),
        }))
    }
}

/// Returns false where a parameter may get another type than a constant in its place.
fn treats_parameters_as_constants(bound: &Bound) -> bool {
    match (&bound.kind, bound.statement.as_ref()) {
        (Kind::Rows(plan), _) => (0..plan.parameter_types.len()).all(|index| plan.is_sent_as_itself(index)),
        (Kind::Keyed(plan), _) => plan.is_simple() && !plan.narrows_integers(),
        (Kind::Dml, Statement::Sql(ast)) => {
            matches!(&**ast, Ast::Insert(insert) if crate::dml::has_plain_values(insert))
        }
        _ => false,
    }
}

fn value(constant: &Constant, ty: &SqlType, zone: &Zone) -> Option<Value> {
    use SqlType::{Bool, Date, Int2, Int4, Int8, Text, Timestamp, TimestampTz, Uuid, Varchar};
    let string = match constant {
        Constant::Integer(value) => return (*ty == Int4).then_some(Value::Int4(*value)),
        Constant::String(string) => string.as_str(),
    };
    let is_iso = || string.find('-') == Some(4) && string.chars().all(|c| c.is_ascii_digit() || "-+:. TZ".contains(c));
    match ty {
        Text | Varchar(_) => Some(Value::Text(string.to_owned())),
        Bool | Int2 | Int4 | Int8 | Uuid => text::parse_parameter(ty, string, zone).ok(),
        Date | Timestamp(_) | TimestampTz(_) if is_iso() => text::parse_parameter(ty, string, zone).ok(),
        _ => None,
    }
}
