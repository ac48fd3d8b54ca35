//! Decides whether the result of an expression can change while its operands stay the same.
//!
//! PostgreSQL inlines an SQL function that only selects an expression before it decides. Such a function is therefore
//! judged by its body, and need not be declared IMMUTABLE.

use crate::ddl::Binder;
use atoll_model::{RelationId, RoutineBody, TypeRef};
use atoll_query::routines::Code;
use atoll_query::schema::CatalogSchema;
use atoll_sql::algebra::{Conversion, Expr, ExprKind, FunctionCall, Plan, Relation, Routine};
use atoll_sql::bind::Context;
use atoll_sql::catalog::{self, CastMethod, TypeId, Volatility};
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::Datum;

/// The maximum nesting of the functions whose bodies are examined.
const MAX_DEPTH: usize = 8;

/// Returns true unless the expression is known to be immutable.
pub(crate) fn is_mutable(binder: &Binder<'_>, expr: &Expr) -> bool {
    expr.any(&mut |part| is_mutable_step(binder, part, 0))
}

/// Ignores the operands. `depth` is the number of function bodies around the expression.
fn is_mutable_step(binder: &Binder<'_>, expr: &Expr, depth: usize) -> bool {
    let has_fixed_text = |ty: TypeId| {
        let kinds = [TypeId::TEXT, TypeId::INT4, TypeId::BOOL, TypeId::UUID, TypeId::CIDR, TypeId::BIT];
        kinds.iter().any(|kind| kind.info().category == ty.info().category)
    };
    // A rename changes the text of a `regclass` value.
    let has_fixed_output = |ty: TypeId| has_fixed_text(ty) && !TypeRef::new(ty.oid()).holds_object_ids();
    let is_mutable_call = |call: &FunctionCall| {
        call.function.volatility != Volatility::Immutable
            && !call.routine.as_ref().is_some_and(|called| has_immutable_body(binder, &called.routine, depth))
    };
    match &expr.kind {
        ExprKind::Call(call)
        | ExprKind::Distinct(call)
        | ExprKind::NullIf(call)
        | ExprKind::Any(call)
        | ExprKind::All(call) => match call.function.name {
            // These only cast their other operand to text.
            "textanycat" | "anytextcat" => !call.argument_types.iter().copied().all(has_fixed_output),
            _ => is_mutable_call(call),
        },
        ExprKind::CompareRows(calls) => calls.iter().any(is_mutable_call),
        ExprKind::Convert(Conversion::ViaText, operand) => {
            !(has_fixed_output(operand.ty.id) && has_fixed_text(expr.ty.id))
        }
        ExprKind::Subquery(_) => true,
        _ => false,
    }
}

fn has_immutable_body(binder: &Binder<'_>, signature: &Routine, depth: usize) -> bool {
    let body = (depth < MAX_DEPTH).then(|| bind_body(binder, signature)).flatten();
    let Some((plan, is_stored)) = body else { return false };
    let Some([result]) = plan.output.as_deref() else { return false };
    let only_computes = |own: &Relation| matches!(own, Relation::Unit | Relation::Map(..) | Relation::Project(..));
    let mut is_immutable = plan.root.operators().into_iter().all(only_computes);
    // A body in a string reads a literal such as 'today' again for each call.
    let mut varies = |part: &Expr| is_mutable_step(binder, part, depth + 1) || (!is_stored && is_time_literal(part));
    plan.root.walk_exprs(&mut |expr| is_immutable = is_immutable && !expr.any(&mut varies));
    is_immutable && has_immutable_cast(result.ty.id, signature.result.id)
}

/// Binds the only statement of an SQL function that has no settings and no user of its own. Also returns whether its
/// names and literals were fixed when it was defined.
fn bind_body(binder: &Binder<'_>, signature: &Routine) -> Option<(Plan, bool)> {
    let routine = binder.catalog.routines().get(&RelationId(signature.oid))?;
    let schema = match routine.body {
        _ if routine.security_definer || !routine.settings.is_empty() => return None,
        RoutineBody::Sql(_) => CatalogSchema::new(binder.definitions, binder.identity),
        RoutineBody::Standard(_) => CatalogSchema::stored(binder.definitions, binder.identity.database),
        _ => return None,
    };
    let schema = schema.with_variables(signature);
    let context = Context { schema: &schema, settings: &binder.settings().ok()?, text: "" };
    let Code::Sql { statements, is_stored, .. } = Code::new(context, signature, &routine.body).ok()? else {
        return None;
    };
    let [Statement::Dml(statement)] = &statements[..] else { return None };
    context.statement(statement, &[]).ok().map(|plan| (plan, is_stored))
}

fn is_time_literal(expr: &Expr) -> bool {
    use Datum::{Date, Time, TimeTz, Timestamp, TimestampTz};
    matches!(expr.as_constant(), Some(Date(_) | Time(_) | TimeTz(_) | Timestamp(_) | TimestampTz(_)))
}

fn has_immutable_cast(from: TypeId, to: TypeId) -> bool {
    match catalog::cast(from, to).map(|cast| cast.method) {
        _ if from == to => true,
        Some(CastMethod::Function(function)) => function.volatility == Volatility::Immutable,
        Some(CastMethod::Relabel) => true,
        Some(CastMethod::ViaText) | None => false,
    }
}
