//! Chooses the arguments of a signature, and writes the statement that evaluates it.
//!
//! Invariant: the rows of each statement have a defined order, and there are at most [`MAX_ROWS`] of them.

use super::signature::{Signature, Syntax, type_name};
use super::values;
use crate::pair::statement;
use atoll_e2e::diff::Statement;
use atoll_e2e::rng::Rng;
use atoll_sql::catalog::{Function, FunctionKind, TypeId};
use atoll_sql::syntax::{quote_identifier, quote_literal};

const MAX_ROWS: usize = 20;

/// The number of ordinary values at the start of each list. Some cases use only these, so that not all of them fail.
const ORDINARY_VALUES: usize = 8;

/// The result columns of a function whose caller has to define them.
const COLUMN_DEFINITIONS: &str = "r (a int4, b text, c int4[], d jsonb)";

#[derive(Clone, Copy)]
pub(super) struct Argument {
    pub ty: TypeId,
    /// The value in text format, or an expression for a record. `None` is NULL.
    pub text: Option<&'static str>,
}

impl Argument {
    fn untyped(self) -> String {
        match self.text {
            None => "NULL".to_owned(),
            Some(expr) if self.ty == TypeId::RECORD => expr.to_owned(),
            Some(text) => quote_literal(text),
        }
    }

    pub fn typed(self) -> String {
        if self.is_expression() { self.untyped() } else { format!("{}::{}", self.untyped(), type_name(self.ty)) }
    }

    /// Appends the value to `parameters`, and returns the SQL that refers to it.
    fn parameter(self, parameters: &mut Vec<Option<String>>) -> String {
        if self.ty == TypeId::RECORD {
            return self.typed();
        }
        parameters.push(self.text.map(str::to_owned));
        format!("${}::{}", parameters.len(), type_name(self.ty))
    }

    fn is_expression(self) -> bool {
        self.ty == TypeId::RECORD && self.text.is_some()
    }
}

/// How the arguments are written.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Typed,
    /// The argument with the given index is a literal without a type. Without an index, all are.
    Untyped(Option<usize>),
    Columns,
    Parameters,
}

impl Form {
    /// Returns a form other than [`Form::Typed`].
    pub fn random(rng: &mut Rng, argument_count: usize) -> Form {
        match rng.below(6) {
            0 => Form::Untyped(None),
            1 | 2 => Form::Untyped(Some(rng.below(argument_count.max(1)))),
            3 | 4 => Form::Columns,
            _ => Form::Parameters,
        }
    }
}

/// Returns all combinations of values if there are at most `limit`, and otherwise a sample. Argument lists that the
/// data files give for this very signature are added.
pub(super) fn argument_lists(rng: &mut Rng, signature: &Signature, limit: usize) -> Vec<Vec<Argument>> {
    let pools: Vec<_> =
        signature.variants.iter().map(|types| values::for_arguments(signature.function, types)).collect();
    let count = |pools: &Vec<&[String]>| pools.iter().fold(1_usize, |count, pool| count.saturating_mul(pool.len() + 1));
    let mut lists = Vec::new();
    if pools.iter().map(count).fold(0, usize::saturating_add) <= limit {
        for (types, pools) in signature.variants.iter().zip(&pools) {
            lists.extend(combinations(types, pools));
        }
    } else {
        for _ in 0..limit {
            let variant = rng.below(pools.len());
            let only_ordinary = rng.chance(30);
            lists.push(sample(rng, &signature.variants[variant], &pools[variant], only_ordinary));
        }
    }
    let types = &signature.variants[0];
    for texts in values::section(&signature.name).chunks_exact(types.len().max(1)).take(limit) {
        lists.push(types.iter().zip(texts).map(|(&ty, text)| Argument { ty, text: Some(text.as_str()) }).collect());
    }
    lists
}

fn combinations(types: &[TypeId], pools: &[&'static [String]]) -> Vec<Vec<Argument>> {
    let mut lists: Vec<Vec<Argument>> = vec![Vec::new()];
    for (&ty, &pool) in types.iter().zip(pools) {
        let mut longer = Vec::new();
        for list in &lists {
            for text in pool.iter().map(|text| Some(text.as_str())).chain([None]) {
                longer.push(list.iter().copied().chain([Argument { ty, text }]).collect());
            }
        }
        lists = longer;
    }
    lists
}

fn sample(rng: &mut Rng, types: &[TypeId], pools: &[&'static [String]], only_ordinary: bool) -> Vec<Argument> {
    let choose = |(&ty, &pool): (&TypeId, &&'static [String])| {
        let count = if only_ordinary { pool.len().min(ORDINARY_VALUES) } else { pool.len() };
        let text = pool[rng.below(count)].as_str();
        Argument { ty, text: (!rng.chance(4)).then_some(text) }
    };
    types.iter().zip(pools).map(choose).collect()
}

/// Returns the statement for an operator, a cast, or a scalar or set-returning function.
pub(super) fn scalar(signature: &Signature, arguments: &[Argument], form: Form) -> Statement {
    let mut parameters = Vec::new();
    let write = |(index, argument): (usize, &Argument)| match form {
        Form::Untyped(only) if only.is_none_or(|only| only == index) => argument.untyped(),
        Form::Typed | Form::Untyped(_) => argument.typed(),
        Form::Columns => format!("a{index}"),
        Form::Parameters => argument.parameter(&mut parameters),
    };
    let mut operands: Vec<String> = arguments.iter().enumerate().map(write).collect();
    let mut from = Vec::new();
    if matches!(form, Form::Columns) {
        let row: Vec<String> = arguments.iter().map(|argument| argument.typed()).collect();
        from.push(format!("(VALUES ({})) AS v ({})", row.join(", "), operands.join(", ")));
    }
    let target = match &signature.syntax {
        Syntax::Operator(name) => {
            operands.insert(operands.len() - 1, (*name).to_owned());
            operands.join(" ")
        }
        Syntax::Cast(target) => format!("{}::{target}", operands[0]),
        Syntax::Call(function) if function.result == TypeId::RECORD => {
            let alias = if function.outputs.is_empty() { COLUMN_DEFINITIONS } else { "r" };
            from.push(format!("{} AS {alias}", call(function, operands)));
            "r.*".to_owned()
        }
        // Only the sign of a three-way comparison is defined.
        Syntax::Call(function) if function.name.ends_with("cmp") => format!("sign({})", call(function, operands)),
        Syntax::Call(function) => call(function, operands),
    };
    let mut sql = format!("SELECT {target}");
    if !from.is_empty() {
        sql += &format!(" FROM {}", from.join(", "));
    }
    if signature.function.is_some_and(|function| function.returns_set) {
        sql += &format!(" LIMIT {MAX_ROWS}");
    }
    ordered_statement(sql, parameters)
}

fn call(function: &Function, mut arguments: Vec<String>) -> String {
    if function.variadic.is_some_and(|element| element != TypeId::ANY)
        && let Some(array) = arguments.last_mut()
    {
        array.insert_str(0, "VARIADIC ");
    }
    format!("{}({})", quote_identifier(function.name), arguments.join(", "))
}

/// Returns a statement that applies an aggregate to up to five random rows.
pub(super) fn aggregate(rng: &mut Rng, signature: &Signature, function: &Function) -> Statement {
    let types = rng.pick(&signature.variants);
    let pools = values::for_arguments(Some(function), types);
    let direct_count = match function.kind {
        FunctionKind::OrderedSet { direct_arguments } => direct_arguments,
        _ => 0,
    };
    let row_count = rng.below(6);
    let only_ordinary = rng.chance(60);
    let uses_parameters = rng.chance(25);
    let mut parameters = Vec::new();
    let mut write =
        |argument: Argument| if uses_parameters { argument.parameter(&mut parameters) } else { argument.typed() };
    let direct = sample(rng, &types[..direct_count], &pools, only_ordinary);
    let direct: Vec<String> = direct.into_iter().map(&mut write).collect();
    // VALUES cannot be empty, so it has one more row than the filter passes.
    let mut rows = Vec::new();
    for number in 0..=row_count {
        let row = sample(rng, &types[direct_count..], &pools[direct_count..], only_ordinary);
        let fields: String = row.into_iter().map(|argument| format!(", {}", write(argument))).collect();
        rows.push(format!("({number}{fields})"));
    }
    let columns: Vec<String> = (1..=types.len() - direct_count).map(|number| format!("column{}", number + 1)).collect();
    let columns = if columns.is_empty() { "*".to_owned() } else { columns.join(", ") };
    let name = quote_identifier(function.name);
    let target = if function.kind == FunctionKind::Aggregate {
        format!("{name}({columns}){}", rng.pick(&["", "", "", " OVER (ROWS 1 PRECEDING)"]))
    } else {
        format!("{name}({}) WITHIN GROUP (ORDER BY {columns}{})", direct.join(", "), rng.pick(&["", "", " DESC"]))
    };
    let sql = format!("SELECT {target} FROM (VALUES {}) AS v WHERE column1 < {row_count}", rows.join(", "));
    ordered_statement(sql, parameters)
}

fn ordered_statement(sql: String, parameters: Vec<Option<String>>) -> Statement {
    Statement { ordered: true, parameters: (!parameters.is_empty()).then_some(parameters), ..statement(sql) }
}
