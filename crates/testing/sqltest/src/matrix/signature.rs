//! Lists the operators, casts and functions of the catalog whose types have edge values.

use super::values;
use atoll_sql::catalog::{self, CastMethod, Function, FunctionKind, TypeId, Volatility};
use atoll_sql::functions;
use std::iter;

/// Casts that `pg_cast` does not list as such: those to a type with a modifier, and those between arrays.
const OTHER_CASTS: &[(&[&str], &[&str])] = &[
    (
        &["numeric", "int4", "float8"],
        &["numeric(5,2)", "numeric(3)", "numeric(2,-1)", "numeric(2,4)", "numeric(38,20)"],
    ),
    (&["text", "bpchar", "varchar", "name", "bool"], &["varchar(3)", "char(5)", "char"]),
    (&["bit", "varbit", "int4", "int8"], &["bit(1)", "bit(5)", "bit(40)", "bit(70)"]),
    (&["bit", "varbit"], &["varbit(3)"]),
    (&["time", "timetz"], &["time(0)", "time(3)", "timetz(1)"]),
    (&["timestamp", "timestamptz"], &["timestamp(0)", "timestamp(5)", "timestamptz(2)"]),
    (&["interval"], &["interval(0)", "interval year", "interval day", "interval hour to minute", "interval second(2)"]),
    (&["_int4", "_numeric", "_text"], &["int2[]", "float8[]", "numeric(4,1)[]", "varchar(2)[]"]),
];

/// How a signature is written in SQL.
#[derive(Clone)]
pub(super) enum Syntax {
    Operator(&'static str),
    /// A cast to the given type.
    Cast(String),
    Call(&'static Function),
}

pub(super) struct Signature {
    /// The subject in reports.
    pub name: String,
    pub syntax: Syntax,
    /// The function that computes the result. Some casts have none.
    pub function: Option<&'static Function>,
    /// The lists of actual argument types. There are several if a parameter is polymorphic.
    pub variants: Vec<Vec<TypeId>>,
}

impl Signature {
    pub fn is_implemented(&self) -> bool {
        self.function.is_none_or(|function| functions::lookup(function).is_some())
    }

    pub fn aggregate(&self) -> Option<&'static Function> {
        self.function.filter(|function| function.kind != FunctionKind::Plain)
    }

    pub fn depends_on_settings(&self) -> bool {
        let is_temporal = |ty: TypeId| matches!(ty.info().category.0, b'D' | b'T');
        self.function.is_none_or(|function| function.volatility == Volatility::Stable || is_temporal(function.result))
    }
}

/// Returns a type's name in SQL, without the default length that `bit` and `char` have when they are not quoted.
pub(super) fn type_name(ty: TypeId) -> String {
    match (ty.element(), ty.info().name) {
        (Some(element), _) => format!("{}[]", type_name(element)),
        (None, name @ ("bit" | "char")) => format!("\"{name}\""),
        (None, name) => name.to_owned(),
    }
}

pub(super) fn all() -> Vec<Signature> {
    let mut signatures = casts();
    for operator in catalog::operators().iter().filter(|operator| is_comparable(operator.function)) {
        let operands: Vec<&str> = operator.operands.iter().map(|ty| ty.info().name).collect();
        signatures.push(Signature {
            name: format!("operator {}({})", operator.name, operands.join(", ")),
            syntax: Syntax::Operator(operator.name),
            function: Some(operator.function),
            variants: variants(&operator.operands, false),
        });
    }
    for function in catalog::functions().iter().filter(|function| is_comparable(function) && !is_length_cast(function))
    {
        let variants = variants(&function.arguments, function.variadic == Some(TypeId::ANY));
        let name = format!("{function:?}");
        let syntax = Syntax::Call(function);
        signatures.push(Signature { name, syntax, function: Some(function), variants });
    }
    signatures.retain(|signature| !signature.variants.is_empty());
    signatures
}

fn casts() -> Vec<Signature> {
    let cast = |source: TypeId, target: String, function: Option<&'static Function>| Signature {
        name: format!("cast {} to {target}", type_name(source)),
        syntax: Syntax::Cast(target),
        function,
        variants: vec![vec![source]],
    };
    let mut signatures = Vec::new();
    let types = values::types();
    for (source, target) in types.iter().flat_map(|source| types.iter().map(move |target| (*source, *target))) {
        // The binder applies a length cast itself, so it needs no entry in the registry.
        let function = match catalog::cast(source, target).map(|cast| cast.method) {
            Some(CastMethod::Function(function)) => (source != target).then_some(function),
            Some(_) => None,
            None if source == TypeId::TEXT || target == TypeId::TEXT => None,
            None => continue,
        };
        signatures.push(cast(source, type_name(target), function));
    }
    for (sources, targets) in OTHER_CASTS {
        for source in sources.iter().copied().filter_map(catalog::type_named) {
            signatures.extend(targets.iter().map(|target| cast(source, (*target).to_owned(), None)));
        }
    }
    signatures
}

/// Returns true if the function's types are covered and its result can be repeated on another server.
///
/// Window functions and hypothetical-set aggregates are part of the evaluator. The generated statements cover them.
fn is_comparable(function: &Function) -> bool {
    let result = function.result.element().unwrap_or(function.result);
    function.arguments.iter().copied().chain([result]).all(|ty| values::exist_for(ty) || is_generic(ty))
        && !matches!(function.kind, FunctionKind::Window | FunctionKind::Hypothetical)
        && function.volatility != Volatility::Volatile
        && !reads_clock_or_session(function)
}

fn reads_clock_or_session(function: &Function) -> bool {
    match (function.name, function.arguments.as_slice()) {
        ("age", [_]) | ("timezone", [TypeId::TEXT, TypeId::TIMETZ]) => true,
        (name, []) => function.volatility == Volatility::Stable && !name.contains("_build_"),
        _ => false,
    }
}

/// Returns true for a function that takes an encoded type modifier. An arbitrary one could allocate gigabytes.
fn is_length_cast(function: &'static Function) -> bool {
    function.arguments.len() > 1 && catalog::casts().iter().any(|cast| cast.method == CastMethod::Function(function))
}

fn is_generic(ty: TypeId) -> bool {
    let name = ty.info().name;
    ty == TypeId::ANY || (ty.is_polymorphic() && !name.ends_with("range") && ty != TypeId::ANYENUM)
}

/// Instantiates the generic parameters once for each covered type. Parameters of type `"any"` get different types.
fn variants(declared: &[TypeId], is_variadic: bool) -> Vec<Vec<TypeId>> {
    if !declared.iter().copied().any(is_generic) {
        return vec![declared.to_vec()];
    }
    let types = values::types();
    let instantiate = |(number, &element): (usize, &TypeId)| -> Option<Vec<TypeId>> {
        let repeated = iter::repeat_n(TypeId::ANY, if is_variadic { number % 4 } else { 0 });
        let actual = |(index, parameter): (usize, TypeId)| match parameter {
            TypeId::ANY => Some(types[(number + 7 * index) % types.len()]),
            TypeId::ANYARRAY | TypeId::ANYCOMPATIBLEARRAY => element.array().filter(|ty| values::exist_for(*ty)),
            TypeId::ANYNONARRAY | TypeId::ANYCOMPATIBLENONARRAY => element.element().is_none().then_some(element),
            TypeId::ANYELEMENT | TypeId::ANYCOMPATIBLE => Some(element),
            _ => Some(parameter),
        };
        declared.iter().copied().chain(repeated).enumerate().map(actual).collect()
    };
    let mut variants: Vec<Vec<TypeId>> = types.iter().enumerate().filter_map(instantiate).collect();
    if declared.contains(&TypeId::ANYCOMPATIBLE) && declared.contains(&TypeId::ANYCOMPATIBLEARRAY) {
        // These arguments have to be converted to a common type.
        let mixed = declared.iter().map(|&parameter| match parameter {
            TypeId::ANYCOMPATIBLE => TypeId::NUMERIC,
            TypeId::ANYCOMPATIBLEARRAY => TypeId::INT4_ARRAY,
            _ => parameter,
        });
        variants.push(mixed.collect());
    }
    variants
}
