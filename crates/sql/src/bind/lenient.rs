//! Rules that accept more than PostgreSQL does, because programs and stored definitions rely on them.
//!
//! Invariant: a rule applies only if the schema has [`Extensions`](super::Extensions), and only where PostgreSQL
//! reports an error. A statement that is valid in PostgreSQL thus keeps its meaning, except for [`user_table`].

use super::binder::{Binder, Role};
use super::clause::Clause;
use super::query::Target;
use super::{Schema, coerce, overload, type_name};
use crate::algebra::{Conversion, Expr, ExprKind, Relation};
use crate::catalog::{CastContext, CastMethod, TypeId};
use crate::syntax::tree::{self, Position, QualifiedName, SessionValue};
use crate::types::{Datum, Type};
use atoll_model::Result;

const STRINGS: &[TypeId] = &[TypeId::TEXT, TypeId::VARCHAR, TypeId::BPCHAR];

/// The types that can stand for another type, in the order in which they are tried. `unknown` stands for any type.
const SUBSTITUTIONS: [(&[TypeId], TypeId); 9] = [
    (STRINGS, TypeId::UNKNOWN),
    (&[TypeId::INT8], TypeId::INT4),
    (&[TypeId::OID, TypeId::XID8], TypeId::INT8),
    (&[TypeId::UUID, TypeId::JSON, TypeId::NAME, TypeId::CHAR], TypeId::TEXT),
    (&[TypeId::JSON, TypeId::TEXT, TypeId::VARCHAR], TypeId::JSONB),
    (&[TypeId::JSONB, TypeId::INET], TypeId::TEXT),
    (&[TypeId::JSONB, TypeId::TEXT, TypeId::VARCHAR], TypeId::JSON),
    (&[TypeId::UNKNOWN], TypeId::TEXT),
    (&[TypeId::UNKNOWN], TypeId::JSON),
];

pub(super) fn is_enabled(b: &Binder<'_>) -> bool {
    b.schema.extensions().is_some()
}

/// Returns true for a string type or an array of one.
fn is_string(ty: TypeId) -> bool {
    STRINGS.contains(&ty.element().unwrap_or(ty))
}

/// Returns true for a parameter that the client declared as a string, as JDBC's `setString` does for any value.
pub(super) fn is_string_parameter(b: &Binder<'_>, expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Parameter(index) if b.parameters.is_declared(index)) && is_string(expr.ty.id)
}

/// Returns each list of types that a substitution makes of `actual`, applied to the first operand or to all.
fn alternatives(b: &Binder<'_>, name: &str, operands: &[&Expr], actual: &[Type]) -> Vec<Vec<Type>> {
    let allows = |operand: &Expr, target: TypeId| match target {
        TypeId::UNKNOWN => is_string_parameter(b, operand),
        // A number has the type `bigint` only if it is too large for `integer`.
        TypeId::INT4 => operand.as_constant().is_none(),
        // Subtraction from a string must not become deletion from a document.
        TypeId::JSONB => name != "-",
        // Addresses are not ordered like their text.
        TypeId::TEXT => operand.ty.id != TypeId::INET || !name.starts_with(['<', '>']),
        _ => true,
    };
    let mut alternatives = Vec::new();
    for (sources, target) in SUBSTITUTIONS.into_iter().filter(|_| is_enabled(b)) {
        for count in [operands.len(), 1] {
            let mut types = actual.to_vec();
            for (ty, operand) in types.iter_mut().zip(operands).take(count) {
                if sources.contains(&ty.id) && allows(operand, target) {
                    *ty = target.into();
                }
            }
            alternatives.extend((types != actual).then_some(types));
        }
    }
    alternatives.extend(common_array(actual).filter(|_| is_enabled(b)).map(|ty| vec![ty.into(); 2]));
    alternatives
}

/// Returns the type to which two arrays convert implicitly, as for `bigint[] @> integer[]`.
fn common_array(types: &[Type]) -> Option<TypeId> {
    matches!(types, [left, right] if left.id.element().and(right.id.element()).is_some()).then_some(())?;
    common_type(types.iter().map(|ty| ty.id))
}

fn common_type(mut types: impl Iterator<Item = TypeId> + Clone) -> Option<TypeId> {
    coerce::common_type(types.clone()).ok().filter(|common| types.all(|ty| coerce::is_implicit(ty, *common)))
}

/// Returns the types to which operands of the `actual` types must be cast for a function or operator to accept them.
/// `resolve` returns the declared types of the overload that PostgreSQL's rules choose.
pub(super) fn operand_types(
    b: &Binder<'_>,
    name: &str,
    operands: &[&Expr],
    actual: &[Type],
    resolve: impl Fn(&[Type]) -> Option<Vec<TypeId>>,
) -> Option<Vec<TypeId>> {
    alternatives(b, name, operands, actual).into_iter().find_map(|types| {
        let (chosen, _) = overload::actual_types(&types, &resolve(&types)?, TypeId::VOID, Position::default()).ok()?;
        Some(chosen.iter().zip(actual).map(|(ty, own)| if ty.id == TypeId::ANY { own.id } else { ty.id }).collect())
    })
}

/// Casts expressions without a common type to the one that a substitution gives them, if there is one.
pub(super) fn unify(b: &mut Binder<'_>, exprs: &mut [&mut Expr]) -> Result<()> {
    if common_type(exprs.iter().map(|expr| expr.ty.id)).is_some() {
        return Ok(());
    }
    let (operands, actual): (Vec<&Expr>, Vec<Type>) = exprs.iter().map(|expr| (&**expr, expr.ty.clone())).unzip();
    let candidates = alternatives(b, "", &operands, &actual);
    let common = candidates.iter().filter_map(|types| common_type(types.iter().map(|ty| ty.id)));
    // A string beside a document need not be valid JSON.
    let has_string = operands.iter().any(|expr| is_string(expr.ty.id) && !is_string_parameter(b, expr));
    match common.min_by_key(|ty| has_string && !is_string(*ty)) {
        Some(ty) => coerce::cast_all(b, exprs.iter_mut().map(|expr| (&mut **expr, ty))),
        None => Ok(()),
    }
}

/// Reads a string as a value of `target` if it cannot be assigned to that type. Other values are returned unchanged.
pub(super) fn assignable(b: &mut Binder<'_>, mut value: Expr, target: TypeId) -> Result<Expr> {
    let source = value.ty.id;
    let has_path = |context| coerce::path(source, target, context).is_some();
    if source != target
        && is_string(source)
        && is_enabled(b)
        && !has_path(CastContext::Assignment)
        && has_path(CastContext::Explicit)
    {
        coerce::cast_all(b, [(&mut value, target)])?;
    }
    Ok(value)
}

/// Converts a parameter that is declared as an integer, if it is compared with a string or a Boolean.
pub(super) fn convert_integer_parameter(b: &Binder<'_>, operator: &str, operands: &mut [Expr]) {
    let [left, right] = operands else { return };
    let is_integer = |expr: &Expr| {
        matches!(expr.kind, ExprKind::Parameter(index) if b.parameters.is_declared(index))
            && matches!(expr.ty.id, TypeId::INT2 | TypeId::INT4 | TypeId::INT8)
    };
    let (target, parameter) = if is_integer(left) { (right.ty.id, left) } else { (left.ty.id, right) };
    if is_integer(parameter)
        && (target == TypeId::BOOL || STRINGS.contains(&target))
        && matches!(operator, "=" | "<>" | "<" | "<=" | ">" | ">=")
        && is_enabled(b)
    {
        let position = parameter.position;
        *parameter =
            Expr::new(ExprKind::Convert(Conversion::ViaText, Box::new(std::mem::take(parameter))), target, position);
    }
}

/// Returns true if a plan may convert an `integer` parameter where a constant in its place would be an error.
pub fn converts_integer_parameter(root: &Relation) -> bool {
    let mut found = false;
    root.walk_exprs(&mut |expr| {
        found |= expr.any(&mut |expr| match &expr.kind {
            ExprKind::Convert(Conversion::ViaText, value) => {
                value.ty.id == TypeId::INT4 && matches!(value.kind, ExprKind::Parameter(_))
            }
            ExprKind::Subquery(subquery) => converts_integer_parameter(&subquery.relation),
            _ => false,
        });
    });
    found
}

/// Returns a cast that PostgreSQL lacks.
pub(super) fn cast_method(b: &Binder<'_>, source: TypeId, target: TypeId) -> Option<CastMethod> {
    let is_number = matches!(target, TypeId::INT4 | TypeId::INT8 | TypeId::NUMERIC | TypeId::FLOAT8);
    (matches!(source, TypeId::OID | TypeId::XID8 | TypeId::JSON | TypeId::JSONB) && is_number && is_enabled(b))
        .then_some(CastMethod::ViaText)
}

/// Converts a parameter to `ty` after another use has given it a different type, as in `VALUES ($1, $1)`.
pub(super) fn second_use(b: &mut Binder<'_>, parameter: &Expr, ty: &Type) -> Result<Option<Expr>> {
    if !is_enabled(b) {
        return Ok(None);
    }
    let typed = b.duplicate(parameter)?;
    let value = assignable(b, typed, ty.id)?;
    coerce::convert(b, value, ty, CastContext::Assignment)
}

/// Makes the result columns of a query available to [`output_column`].
pub(super) fn declare_outputs(b: &mut Binder<'_>, select: &tree::Select, targets: &[Target]) {
    if !is_enabled(b) || (select.having.is_none() && select.group_by.is_empty()) {
        return;
    }
    let outputs = targets.iter().map(|target| (target.name.clone(), target.expr.clone()));
    b.scopes.current().outputs = outputs.collect();
}

/// Binds a name that is no input column as an alias of the select list, within HAVING or GROUP BY.
pub(super) fn output_column(b: &mut Binder<'_>, name: &str) -> Result<Option<Expr>> {
    let scope = b.scopes.current();
    let forbidden: &[Role] = match scope.clause {
        Clause::Having => &[Role::Window, Role::Set],
        Clause::GroupBy => &[Role::Window, Role::Aggregate],
        _ => return Ok(None),
    };
    let mut matches = scope.outputs.iter().filter(|(alias, _)| alias == name).map(|(_, expr)| expr.clone());
    let (Some(expr), None) = (matches.next(), matches.next()) else { return Ok(None) };
    if forbidden.iter().any(|role| b.columns.is_read_by(&expr, b.scopes.level(), *role)) {
        return Ok(None);
    }
    b.duplicate(&expr).map(Some)
}

/// Returns the table that `FROM user` refers to, if there is one of that name. PostgreSQL reads the function USER.
pub(super) fn user_table(b: &Binder<'_>, syntax: &tree::FromFunctions) -> Result<Option<QualifiedName>> {
    let [(call, _)] = syntax.calls.as_slice() else { return Ok(None) };
    let is_plain = !syntax.rows_from && !syntax.ordinality && syntax.column_types.is_empty();
    if !is_enabled(b) || !is_plain || call.kind != tree::ExprKind::SessionValue(SessionValue::User, None) {
        return Ok(None);
    }
    let name = QualifiedName { qualifiers: Vec::new(), name: "user".into(), position: call.position };
    Ok(type_name::find_table(b.schema, &name)?.map(|_| name))
}

/// Returns the type for a name from another SQL dialect.
pub(super) fn type_named(schema: &dyn Schema, name: &QualifiedName) -> Option<TypeId> {
    schema.extensions().filter(|_| name.qualifiers.is_empty())?;
    match name.name.as_str() {
        "double" => Some(TypeId::FLOAT8),
        "string" => Some(TypeId::TEXT),
        "tinyint" => Some(TypeId::INT2),
        _ => None,
    }
}

/// Returns true for further names of the collation C.
pub(super) fn is_bytewise_collation(schema: &dyn Schema, name: &str) -> bool {
    schema.extensions().is_some() && ["c", "posix", "c.utf-8", "c.utf8"].contains(&name.to_ascii_lowercase().as_str())
}

/// Returns PostgreSQL's symbol for an operator.
pub(super) fn operator_symbol<'a>(b: &Binder<'_>, symbol: &'a str) -> &'a str {
    if symbol == "==" && is_enabled(b) { "=" } else { symbol }
}

/// Binds `ARRAY[]` as the literal `'{}'`, which gets its type from its use.
pub(super) fn empty_array(b: &Binder<'_>, position: Position) -> Option<Expr> {
    is_enabled(b).then(|| Expr::new(ExprKind::Constant(Datum::from("{}")), TypeId::UNKNOWN, position))
}

/// Like [`coerce::check_comparable`], but `json` is grouped and sorted by its text.
pub(super) fn check_comparable(b: &Binder<'_>, ty: &Type, operator: &str, position: Position) -> Result<()> {
    if ty.id == TypeId::JSON && is_enabled(b) { Ok(()) } else { coerce::check_comparable(ty, operator, position) }
}

/// Returns true for GROUP BY ALL, which the lenient grammar reads as a column named `all`.
pub(super) fn groups_by_all(b: &Binder<'_>, select: &tree::Select) -> Result<bool> {
    let [tree::GroupItem::Expr(key)] = select.group_by.as_slice() else { return Ok(false) };
    Ok(matches!(&key.kind, tree::ExprKind::Column(names) if names.len() == 1 && names[0] == "all")
        && is_enabled(b)
        && select.targets.iter().all(|target| target.alias.as_deref() != Some("all"))
        && b.scopes.column("all", key.position)?.is_none())
}

/// Returns PostgreSQL's spelling of `count()`, `generate_series(stop)` or `percentile_cont(value, fraction)`.
pub(super) fn standard_call(b: &Binder<'_>, call: &tree::FunctionCall) -> Option<tree::FunctionCall> {
    let spelling = (call.name.name.as_str(), call.arguments.len());
    let is_short = matches!(spelling, ("count", 0) | ("generate_series", 1) | ("percentile_cont" | "quantile_cont", 2));
    if !is_short || call.star || call.distinct || !call.order_by.is_empty() || !is_enabled(b) {
        return None;
    }
    let mut standard = call.clone();
    match call.arguments.len() {
        0 => standard.star = true,
        1 => {
            let value =
                tree::Expr { kind: tree::ExprKind::Literal(tree::Literal::Integer(0)), position: call.name.position };
            standard.arguments.insert(0, tree::Argument { name: None, value });
        }
        _ => {
            let expr = standard.arguments.remove(0).value;
            standard.order_by =
                vec![tree::SortKey { expr, direction: tree::SortDirection::Ascending, nulls_first: None }];
            standard.within_group = true;
        }
    }
    Some(standard)
}
