//! Statements that differ only in their constants share a plan: `WHERE id = 17` runs as `WHERE id = $1`.
//!
//! Invariant: a statement uses its template only if each constant is certainly a valid value of its parameter's type.
//! Otherwise it is bound as it was written, so its errors refer to the client's text. This must also hold for the
//! catalog and the search path of each later run, which can give the constants other types.

use super::bound::{Bound, Instance, Syntax};
use crate::shared::{CachedPattern, MAX_STATEMENT_BYTES, PlanCache};
use atoll_model::{Error, Result, SqlType, Value, Zone, text};
use atoll_ports::session::{ParameterType, Parsed, Prepared};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::{self, Constant, Pattern, Template};
use std::ops::Range;
use std::sync::Arc;

/// Takes the place of the syntax tree of a statement whose template has been parsed.
pub(super) struct Templated {
    pub(super) template: Parsed,
    /// The pattern that the statement has matched. It determines the types of the constants.
    pub(super) pattern: Option<Arc<CachedPattern>>,
    constants: Vec<Constant>,
    /// The client's query string, up to the end of the statement.
    text: Arc<str>,
}

impl Templated {
    /// Returns the only statement of a query string, if it has a valid template.
    pub(super) fn parse(source: &str, cache: &PlanCache) -> Option<Parsed> {
        if source.len() > MAX_STATEMENT_BYTES {
            return None;
        }
        let fingerprint = Pattern::fingerprint(source);
        let known = fingerprint.and_then(|fingerprint| cache.pattern(fingerprint));
        if let Some(cached) = &known
            && let Some((constants, span)) = cached.pattern.read(source)
        {
            let template = cached.template.clone();
            return Some(Templated::statement(source, span, template, known, constants));
        }
        let found = Template::of(source)?;
        let template = cache.parsed(&found.text).or_else(|| {
            let parsed = syntax::parse(&found.text).ok()?.pop().filter(|parsed| parsed.notices.is_empty())?;
            let text: Arc<str> = found.text.as_str().into();
            let template = Parsed { sql: text.clone(), tree: Arc::new(Syntax { statement: parsed.statement, text }) };
            cache.insert_parsed(&template.sql, &template);
            Some(template)
        })?;
        // Statements that differ in a number such as a LIMIT share a fingerprint, and must not keep replacing each other.
        if let Some(fingerprint) = fingerprint.filter(|_| known.is_none())
            && let Some(pattern) = Pattern::of(source, &found)
        {
            cache.insert_pattern(fingerprint, pattern, &template);
        }
        Some(Templated::statement(source, found.span, template, None, found.constants))
    }

    fn statement(
        source: &str,
        span: Range<usize>,
        template: Parsed,
        pattern: Option<Arc<CachedPattern>>,
        constants: Vec<Constant>,
    ) -> Parsed {
        let text: Arc<str> = source[..span.end].into();
        let sql = if span.start == 0 { text.clone() } else { source[span].into() };
        Parsed { sql, tree: Arc::new(Templated { template, pattern, constants, text }) }
    }

    /// Parses the statement as it was written.
    pub(super) fn original(&self) -> Result<Syntax> {
        parse_last(&self.text)
    }

    /// Returns the parameter types with which the template must be bound.
    pub(super) fn declared_types(&self) -> Vec<Option<ParameterType>> {
        let declare = |constant: &Constant| match constant {
            Constant::Integer(_) => Some(ParameterType::Stored(SqlType::Int4)),
            Constant::Decimal(_) => Some(ParameterType::Stored(SqlType::Numeric(None))),
            Constant::String(_) => None,
        };
        self.constants.iter().map(declare).collect()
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
            param_codecs: vec![],
            columns: of.columns.clone(),
            returns_rows: of.returns_rows,
            plan: Arc::new(Instance { of, constants, sql: sql.clone(), text: self.text.clone() }),
        }))
    }
}

/// Parses the last statement of a query string.
pub(super) fn parse_last(text: &Arc<str>) -> Result<Syntax> {
    let parsed = syntax::parse(text)?.pop().ok_or_else(|| Error::internal("template has no statement"))?;
    Ok(Syntax { statement: crate::ddl::select_into::desugar(parsed.statement), text: text.clone() })
}

/// Returns true if the constants that were converted for a template are also right for a later binding of it.
pub(super) fn takes_same_constants(template: &Bound, rebound: &Bound) -> bool {
    let (Some(before), Some(after)) = (&template.plan, &rebound.plan) else { return false };
    // With the same declared types, both bindings have inferred the types of the strings.
    before.declared_types == after.declared_types
        && before.parameter_types == after.parameter_types
        && treats_parameters_as_constants(rebound)
}

/// Returns false where a parameter may get another type than a constant in its place.
fn treats_parameters_as_constants(bound: &Bound) -> bool {
    let Some(plan) = &bound.plan else { return false };
    // A `character` value is sent as text, and any text is valid for it.
    let takes_constant =
        |index: usize| plan.is_sent_as_itself(index) || plan.algebra.parameters[index].id == TypeId::BPCHAR;
    *bound.is_valid_template.get_or_init(|| {
        !atoll_sql::bind::converts_integer_parameter(&plan.algebra.root)
            && (0..plan.parameter_types.len()).all(takes_constant)
    })
}

fn value(constant: &Constant, ty: &SqlType, zone: &Zone) -> Option<Value> {
    use SqlType::{Bool, Date, Int2, Int4, Int8, Text, Timestamp, TimestampTz, Uuid, Varchar};
    let string = match constant {
        Constant::Integer(value) => return (*ty == Int4).then_some(Value::Int4(*value)),
        Constant::Decimal(digits) => return (*ty == SqlType::Numeric(None)).then(|| Value::Text(digits.clone())),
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
