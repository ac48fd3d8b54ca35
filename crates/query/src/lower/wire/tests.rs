//! Tests that functions keep their meaning on another node, and that those which cannot are not encoded.

use super::*;
use crate::interrupt::DetachedEnvironment;
use atoll_ports::session::Canceller;
use atoll_sql::algebra::{Expr, ExprKind, Table};
use atoll_sql::bind::{Context, Extensions, Schema};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::eval::evaluate_rows;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{Name, Position};
use atoll_sql::types::{
    DateStyle, Datum, Domain, EnumValue, IntervalStyle, Settings, TimeZone, TimestampTz, UserKind, UserType,
};
use std::sync::Arc;

struct EmptySchema;

impl Schema for EmptySchema {
    fn database(&self) -> &str {
        "atoll"
    }

    fn search_path(&self) -> &[Name] {
        static PATH: [Name; 1] = [Name::new_static("pg_catalog")];
        &PATH
    }

    fn has_schema(&self, name: &str) -> bool {
        name == "pg_catalog"
    }

    fn table(&self, _: &str, _: &str) -> Result<Option<Arc<Table>>> {
        Ok(None)
    }

    fn has_session_function(&self, _: &Function) -> bool {
        true
    }

    fn definition_settings(&self) -> Option<&Settings> {
        None
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        None
    }
}

fn bind(text: &str) -> Result<Expr> {
    let context = Context { schema: &EmptySchema, settings: &Settings::default(), text };
    let plan = context.value(&parse_expression(text)?, &TypeId::TEXT.into())?;
    let mut value = Expr::default();
    plan.root.walk_exprs(&mut |bound| value = bound.clone());
    Ok(value)
}

/// Returns false if the expression is not encoded. Otherwise checks its decoded form, under unusual settings.
fn is_sent(expr: Expr) -> Result<bool> {
    let settings = Settings {
        zone: TimeZone::parse_setting("5.5")?,
        date_style: DateStyle::parse_setting("German, YMD", DateStyle::default())?,
        interval_style: IntervalStyle::Iso8601,
        extra_float_digits: -3,
        escape_bytea: true,
        now: TimestampTz::from_unix_micros(1 << 50),
        ..Settings::default()
    };
    let canceller = Arc::new(Canceller::default());
    let interrupt = Interrupt::new(canceller.clone());
    let statement_time = TimestampTz::from_unix_micros(1 << 51);
    let environment = Arc::new(DetachedEnvironment::for_task(settings, statement_time, interrupt.clone()));
    let function = RowFunction::new("test".to_owned(), expr.clone(), vec![], Output::Key, environment.clone());
    let Some(bytes) = LoweredFunctions.encode(&ScalarUDF::from(function)) else { return Ok(false) };
    assert!(LoweredFunctions.decode(&bytes[..bytes.len() - 1], &interrupt).is_err());

    let decoded = LoweredFunctions.decode(&bytes, &interrupt)?;
    let decoded = decoded.inner().downcast_ref::<RowFunction>().expect("the kind of function is kept");
    let evaluate = || evaluate_rows(&decoded.expr, vec![], 1, &*decoded.environment);
    assert_eq!(evaluate()?, evaluate_rows(&expr, vec![], 1, &*environment)?);
    canceller.cancel();
    assert_eq!(evaluate().err().map(|error| error.kind()), Some(ErrorKind::QueryCanceled));
    Ok(true)
}

#[test]
fn expressions_keep_their_values() -> Result<()> {
    for text in [
        r"concat(now(), statement_timestamp(), interval '1 day', pi(), '\xff'::bytea, '-0'::float8, 'NaN'::real, 1.50)",
        "('01-02-03'::text)::date",
        "CASE length(now()::text) WHEN 1 THEN 'a' WHEN 2 THEN 'b' ELSE coalesce(nullif('c', now()::text), 'd') END",
        "(ARRAY[[1, 2], [3, length(now()::text)]])[2:][:2]",
        "(ARRAY[now()]::text[])[1]::varchar(3)",
        "now() = ANY ('{epoch,NULL}') OR now() > ALL ('{epoch}') AND NOT now() IS DISTINCT FROM NULL",
        "(now(), 1) < (now(), 2)",
        "to_jsonb(ROW(greatest(now(), 'epoch'), least(1, 2), now() IS NULL, '[1,5)'::int4range)) || '{\"a\": 1.0}'",
        "now()::text < 'a' COLLATE \"de-x-icu\"",
    ] {
        assert!(is_sent(bind(text)?)?, "{text}");
    }
    Ok(())
}

#[test]
fn functions_that_need_the_session_are_not_sent() -> Result<()> {
    for text in ["random()", "current_setting('TimeZone')", "to_tsvector(now()::text)"] {
        assert!(!is_sent(bind(text)?)?, "{text}");
    }
    Ok(())
}

#[test]
fn user_defined_types_keep_their_definitions() -> Result<()> {
    let define = |oid, kind| Type::defined(UserType { oid, schema: "public".into(), name: "t".into(), kind });
    let value = EnumValue::new(&[1, 2], "renamed", "original");
    let base = define(20_000, UserKind::Enum(vec![value.clone()]));
    let checks = vec![("t_check".into(), parse_expression("VALUE IS NOT NULL")?)];
    let domain = define(20_010, UserKind::Domain(Box::new(Domain { base, not_null: true, checks, default: None })));
    let array = domain.array().expect("a domain has an array type");
    let elements = vec![Expr::constant(Datum::Enum(value), domain)];
    assert!(is_sent(Expr::new(ExprKind::Array(elements), array, Position::default()))?);
    Ok(())
}
