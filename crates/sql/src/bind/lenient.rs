//! Rules that accept more than PostgreSQL does, because programs and stored definitions rely on them.
//!
//! Invariant: a rule applies only if the schema has [`Extensions`](super::Extensions), and only where PostgreSQL
//! reports an error. A statement that is valid in PostgreSQL thus keeps its meaning, except for [`user_table`].

use super::Schema;
use super::binder::{Binder, Role};
use super::calls::{overload, user_operators};
use super::clause::Clause;
use super::expressions::expr;
use super::queries::query::Target;
use super::typing::{coerce, type_name};
use crate::algebra::{ColumnId, Conversion, Expr, ExprKind, Relation};
use crate::catalog::{CastContext, CastMethod, TypeId};
use crate::syntax::build;
use crate::syntax::tree::{self, Name, Position, QualifiedName, SessionValue};
use crate::types::{Datum, Type};
use atoll_model::{Error, ErrorKind, Result};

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
                if (sources.contains(&ty.id) && allows(operand, target))
                    || (target == TypeId::TEXT && is_object_column(b, operand))
                {
                    *ty = target.into();
                }
            }
            alternatives.extend((types != actual).then_some(types));
        }
    }
    alternatives.extend(common_array(actual).filter(|_| is_enabled(b)).map(|ty| vec![ty; 2]));
    alternatives
}

/// Returns the type to which two arrays convert implicitly, as for `bigint[] @> integer[]`.
fn common_array(types: &[Type]) -> Option<Type> {
    matches!(types, [left, right] if left.id.element().and(right.id.element()).is_some()).then_some(())?;
    coerce::reachable_type(types.iter())
}

/// Returns the types to which operands of the `actual` types must be cast for a function or operator to accept them.
/// `resolve` returns the declared types of the overload that PostgreSQL's rules choose.
pub(super) fn operand_types<P: Clone + Into<Type>>(
    b: &Binder<'_>,
    name: &str,
    operands: &[&Expr],
    actual: &[Type],
    resolve: impl Fn(&[Type]) -> Option<Vec<P>>,
) -> Option<Vec<Type>> {
    alternatives(b, name, operands, actual).into_iter().find_map(|types| {
        let (chosen, _) = overload::actual_types(&types, &resolve(&types)?, TypeId::VOID, Position::default()).ok()?;
        Some(chosen.iter().zip(actual).map(|(ty, own)| if ty.id == TypeId::ANY { own } else { ty }).cloned().collect())
    })
}

/// Returns the types with which `text` can be tested for equality with an object ID. The text is then read as the name
/// of an object, by default of a relation. Release 0.3.0 created `text` columns for the aliases of `oid`.
pub(super) fn object_name_types(b: &Binder<'_>, operator: &str, actual: &[Type]) -> Option<Vec<Type>> {
    let position = actual.iter().position(|ty| ty.id == TypeId::TEXT)?;
    let alias = actual.iter().find_map(|ty| match ty.id {
        TypeId::OID => Some(TypeId::REGCLASS),
        id => id.is_oid_alias().then_some(id),
    })?;
    let mut types = actual.to_vec();
    types[position] = alias.into();
    (matches!(operator, "=" | "<>") && is_enabled(b)).then_some(types)
}

/// Returns true for a table's column of `regclass` or a similar type. Statements may use it as the name of its object.
fn is_object_column(b: &Binder<'_>, expr: &Expr) -> bool {
    let origin = || b.columns.info(expr.as_column()?).origin.as_ref();
    let is_stored = |table| b.schema.rules().is_some_and(|rules| rules.is_stored(table));
    expr.ty.id.is_oid_alias() && origin().is_some_and(|(table, _)| is_stored(&**table))
}

/// Reads an untyped value as a name if it is tested for equality with such a column. PostgreSQL accepts only a number.
pub(super) fn convert_object_name(b: &mut Binder<'_>, operator: &str, operands: &mut [Expr]) -> Result<()> {
    let ("=" | "<>", [left, right]) = (operator, operands) else { return Ok(()) };
    let (name, column) = if left.ty.id == TypeId::UNKNOWN { (left, right) } else { (right, left) };
    if name.ty.id == TypeId::UNKNOWN && is_enabled(b) && is_object_column(b, column) {
        coerce::cast_all(b, [(name, column.ty.id)])?;
    }
    Ok(())
}

/// Casts expressions without a common type to the one that a substitution gives them, if there is one.
pub(super) fn unify(b: &mut Binder<'_>, exprs: &mut [&mut Expr]) -> Result<()> {
    if coerce::reachable_type(exprs.iter().map(|expr| &expr.ty)).is_some() {
        return Ok(());
    }
    let (operands, actual): (Vec<&Expr>, Vec<Type>) = exprs.iter().map(|expr| (&**expr, expr.ty.clone())).unzip();
    let candidates = alternatives(b, "", &operands, &actual);
    let common = candidates.iter().filter_map(|types| coerce::reachable_type(types.iter()));
    // A string beside a document need not be valid JSON.
    let has_string = operands.iter().any(|expr| is_string(expr.ty.id) && !is_string_parameter(b, expr));
    match common.min_by_key(|ty| has_string && !is_string(ty.id)) {
        Some(ty) => coerce::cast_all(b, exprs.iter_mut().map(|expr| (&mut **expr, ty.clone()))),
        None => Ok(()),
    }
}

/// Reads a string as a value of `target` if it cannot be assigned to that type. Other values are returned unchanged.
pub(super) fn assignable(b: &mut Binder<'_>, mut value: Expr, target: &Type) -> Result<Expr> {
    let has_path = |context| coerce::converts(&value.ty, target, context);
    if is_string(value.ty.id) && is_enabled(b) && !has_path(CastContext::Assignment) && has_path(CastContext::Explicit)
    {
        coerce::cast_all(b, [(&mut value, target.base().without_modifier())])?;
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

fn is_number(ty: TypeId) -> bool {
    matches!(ty, TypeId::INT2 | TypeId::INT4 | TypeId::INT8 | TypeId::NUMERIC | TypeId::FLOAT4 | TypeId::FLOAT8)
}

/// Reads a string, or an array of them, as numbers if IN, ANY, BETWEEN, CASE or IS DISTINCT FROM compares it with a
/// number. Parameters have their own rules.
pub(super) fn compare_as_numbers(b: &mut Binder<'_>, left: &mut Expr, right: &mut Expr) -> Result<()> {
    let types = [left.ty.clone(), right.ty.element().unwrap_or_else(|| right.ty.clone())];
    let (string, number) = if is_string(left.ty.id) { (left, right) } else { (right, left) };
    let has_parameter = [&*string, &*number].iter().any(|expr| matches!(expr.kind, ExprKind::Parameter(_)));
    let target = match number.ty.id {
        id if !is_string(string.ty.id) || !is_number(id) || has_parameter || !is_enabled(b) => return Ok(()),
        _ if user_operators::find(b.schema, &build::name("="), &types).is_some() => return Ok(()),
        TypeId::INT2 | TypeId::INT4 => TypeId::INT8,
        id => id,
    };
    let target = string.ty.id.element().and(target.array()).unwrap_or(target);
    coerce::cast_all(b, [(string, target)])
}

/// Converts the arguments of `nvl` to text if one is a string and the other a number.
pub(super) fn unify_as_text(b: &mut Binder<'_>, exprs: &mut [Expr]) -> Result<()> {
    let is_word = |expr: &Expr| matches!(expr.as_constant(), Some(Datum::Text(text)) if text.parse::<f64>().is_err());
    let is_mixed = exprs.iter().any(|expr| STRINGS.contains(&expr.ty.id) || is_word(expr))
        && exprs.iter().any(|expr| is_number(expr.ty.id));
    coerce::cast_all(b, exprs.iter_mut().filter(|_| is_mixed).map(|expr| (expr, TypeId::TEXT)))
}

/// Binds TRY_CAST, which the parser represents as a call. It is NULL where the conversion itself fails.
pub(super) fn try_cast(b: &mut Binder<'_>, call: &tree::FunctionCall) -> Result<Option<Expr>> {
    let (operand, target) = match call.arguments.as_slice() {
        [only] if call.name.name == "try_cast" && call.name.qualifiers == ["atoll"] => match &only.value.kind {
            tree::ExprKind::Cast { operand, target } => (operand, type_name::resolve(b.schema, target)?),
            _ => return Ok(None),
        },
        _ => return Ok(None),
    };
    let mut value = expr::bind(b, operand)?;
    let position = call.name.position;
    coerce::resolve_unknown(b, &mut value)?;
    let cast = coerce::explicitly(b, Expr::new(ExprKind::Operand, value.ty.clone(), position), &target, position)?;
    let body = coerce::wrap(Conversion::NullOnError, cast, target.base().clone());
    Ok(Some(Expr::new(ExprKind::Let(Box::new(value), Box::new(body)), target.base().clone(), position)))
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
    let value = assignable(b, typed, ty)?;
    coerce::convert(b, value, ty, CastContext::Assignment)
}

/// Makes the result columns of a query available to [`output_column`].
pub(super) fn declare_outputs(b: &mut Binder<'_>, select: &tree::Select, targets: &[Target]) {
    if !is_enabled(b) || (select.having.is_none() && select.qualify.is_none() && select.group_by.is_empty()) {
        return;
    }
    let outputs = targets.iter().map(|target| (target.name.clone(), target.expr.clone()));
    b.scopes.current().outputs = outputs.collect();
}

/// Binds a name that is no input column as an alias of the select list, within GROUP BY, HAVING or QUALIFY.
pub(super) fn output_column(b: &mut Binder<'_>, name: &str) -> Result<Option<Expr>> {
    let scope = b.scopes.current();
    let forbidden: &[Role] = match scope.clause {
        Clause::Qualify => &[Role::Set],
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

/// Finds `t.a` outside a subquery that has no alias and selects this column of the table `t`.
pub(super) fn column_of_subquery(b: &Binder<'_>, qualifiers: &[Name], name: &str) -> Option<ColumnId> {
    let is_meant = |column: &ColumnId| {
        let info = b.columns.info(*column);
        info.label.as_ref().is_some_and(|(item, own)| item.is_empty() && own == name)
            && info.origin.as_ref().is_some_and(|(table, _)| qualifiers == std::slice::from_ref(&table.name))
    };
    let items = b.scopes.outwards().take(1).flat_map(|(_, scope)| scope.visible_items());
    let mut matches = items.flat_map(|item| &item.columns).map(|(_, column)| *column).filter(is_meant);
    matches.next().filter(|_| matches.next().is_none() && is_enabled(b))
}

/// Gives both sides of UNION BY NAME the same columns in the same order. A missing column is NULL.
pub(super) fn align_by_name(left: &mut Vec<Target>, right: &mut Vec<Target>) -> Result<()> {
    for side in [&*left, &*right] {
        let mut names = std::collections::HashSet::new();
        if let Some(Target { name, .. }) = side.iter().find(|target| !names.insert(&target.name)) {
            return Err(Error::new(
                ErrorKind::AmbiguousColumn,
                format!("UNION BY NAME column \"{name}\" is ambiguous"),
            ));
        }
    }
    let null = |target: &Target| Target { name: target.name.clone(), expr: Expr::default() };
    for target in std::mem::replace(right, left.iter().map(null).collect()) {
        if let Some(own) = right.iter_mut().find(|own| own.name == target.name) {
            *own = target;
        } else {
            left.push(null(&target));
            right.push(target);
        }
    }
    Ok(())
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

/// Returns PostgreSQL's spelling of `count()`, `count(a, b)`, `generate_series(stop)` or
/// `percentile_cont(value, fraction)`. Without OVER, `first_value` and `last_value` are aggregates.
pub(super) fn standard_call(b: &Binder<'_>, call: &tree::FunctionCall) -> Option<tree::FunctionCall> {
    let spelling = (call.name.name.as_str(), call.arguments.len());
    let is_built_in = || {
        let lacks_routine = |schema: &Name| b.schema.routines(schema, spelling.0).is_ok_and(|found| found.is_empty());
        is_enabled(b) && call.name.qualifiers.is_empty() && b.schema.search_path().iter().all(lacks_routine)
    };
    if matches!(spelling, ("count", 2..)) && !call.distinct && is_built_in() {
        let tests = call.arguments.iter().map(|argument| build::is_not_null(argument.value.clone()));
        let filter = Some(build::and(call.filter.clone().into_iter().chain(tests)));
        return Some(tree::FunctionCall { star: true, arguments: Vec::new(), filter, ..call.clone() });
    }
    if matches!(spelling, ("first_value" | "last_value", 1)) && call.over.is_none() && is_built_in() {
        let name = QualifiedName { qualifiers: vec!["atoll".into()], ..call.name.clone() };
        return Some(tree::FunctionCall { name, ..call.clone() });
    }
    if matches!(spelling, ("array_sort", 2 | 3))
        && matches!(&call.arguments[1].value.kind, tree::ExprKind::Literal(tree::Literal::String(order))
            if order.eq_ignore_ascii_case("asc") || order.eq_ignore_ascii_case("desc"))
        && is_built_in()
    {
        // PostgreSQL's function takes Booleans, and would reject these words.
        let name = QualifiedName { name: "list_sort".into(), ..call.name.clone() };
        return Some(tree::FunctionCall { name, ..call.clone() });
    }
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
