//! Runs a chain of `jsonb` operators with constant operands on the values of a column, without making them datums.
//!
//! Invariant: a kernel returns the results and errors of the registered functions, with which it shares the code for
//! each operator.

use crate::algebra::{Conversion, Expr, ExprKind, FunctionCall, Subscripts};
use crate::catalog::TypeId;
use crate::functions::Environment;
use crate::functions::json::extract::{self, Quantifier};
use crate::functions::json::value::Output;
use crate::types::json::{Cursor, order};
use crate::types::jsonb_subscript::subscript_steps;
use crate::types::{Array, Datum, Jsonb};
use atoll_model::Result;
use atoll_model::jsonb::{Encoder, JsonbRef};

/// A path into a `jsonb` value, and an operation on what it finds.
pub struct JsonbKernel<'a> {
    operand: &'a Expr,
    path: Vec<Step<'a>>,
    operation: Operation<'a>,
}

enum Step<'a> {
    Field(&'a str),
    Element(i32),
    Path(&'a Array),
    Subscripts(Vec<String>),
}

#[derive(Clone, Copy)]
enum Operation<'a> {
    Return(Output),
    TypeName,
    Length,
    Contains(&'a Jsonb),
    HasKey(&'a str),
    HasKeys(&'a Array, Quantifier),
    Elements(Output),
    Keys,
    MemberKeys(Output),
    MemberValues(Output),
}

/// A result of a [`JsonbKernel`].
#[derive(Clone, Copy, Debug)]
pub enum JsonbResult<'a> {
    /// NULL.
    Null,
    /// A `boolean`.
    Bool(bool),
    /// An `integer`.
    Integer(i32),
    /// A `text`, or a `jsonb` that has no binary form.
    Text(&'a str),
    /// A `jsonb`.
    Jsonb(JsonbRef<'a>),
}

type Emit<'e> = &'e mut dyn FnMut(JsonbResult<'_>);

impl<'a> JsonbKernel<'a> {
    /// Recognizes the longest chain of operators at the top of an expression.
    pub fn of(expr: &'a Expr) -> Option<Self> {
        let (mut operand, step, operation) = operator(expr)?;
        let mut path = Vec::from_iter(step);
        loop {
            operand = match (&operand.kind, operator(operand)) {
                (ExprKind::Convert(Conversion::Relabel, inner), _) if inner.ty.id == TypeId::JSONB => &**inner,
                (_, Some((inner, Some(step), _))) => {
                    path.push(step);
                    inner
                }
                _ => break,
            };
        }
        path.reverse();
        Some(JsonbKernel { operand, path, operation })
    }

    /// Recognizes a call of a set-returning function, whose argument is the operand. The kernel returns one column.
    pub fn of_set(call: &'a FunctionCall, column: usize) -> Option<Self> {
        let members = if column == 0 { Operation::MemberKeys } else { Operation::MemberValues };
        let operation = match built_in(call)? {
            "jsonb_array_elements" => Operation::Elements(Output::Json),
            "jsonb_array_elements_text" => Operation::Elements(Output::Text),
            "jsonb_object_keys" => Operation::Keys,
            "jsonb_each" => members(Output::Json),
            "jsonb_each_text" => members(Output::Text),
            _ => return None,
        };
        Some(JsonbKernel { operand: call.arguments.first()?, path: Vec::new(), operation })
    }

    /// Returns the expression to whose values the kernel applies.
    pub fn operand(&self) -> &'a Expr {
        self.operand
    }

    /// Returns true if an intact value can cause an error.
    pub fn may_fail(&self) -> bool {
        self.returns_set() || matches!(self.operation, Operation::Length)
    }

    fn returns_set(&self) -> bool {
        use Operation::{Elements, Keys, MemberKeys, MemberValues};
        matches!(self.operation, Elements(_) | Keys | MemberKeys(_) | MemberValues(_))
    }

    /// Passes the results for one value to `emit`. The value is text or has the [binary form](atoll_model::jsonb).
    ///
    /// # Errors
    /// Those of the operators and of [`Jsonb::parse`], and `DataCorrupted`.
    pub fn apply(
        &self,
        value: Option<&str>,
        encoder: &mut Encoder,
        environment: &dyn Environment,
        emit: &mut dyn FnMut(JsonbResult<'_>),
    ) -> Result<()> {
        let tree;
        let mut found = match value {
            Some(value) => Some(match JsonbRef::read(value)?.or_else(|| encoder.encode(value)) {
                Some(binary) => Cursor::Binary(binary),
                None => {
                    tree = Jsonb::parse_tree(value)?;
                    Cursor::Tree(&tree)
                }
            }),
            None => None,
        };
        for step in &self.path {
            let Some(value) = found else { break };
            found = match step {
                Step::Field(key) => value.field(key)?,
                Step::Element(index) => extract::jsonb_element(value, *index)?,
                Step::Path(path) => value.follow(extract::strings(path))?,
                Step::Subscripts(path) => value.follow(path.iter().map(|step| Some(step.as_str())))?,
            };
        }
        match found {
            Some(value) => self.operation.apply(value, environment, emit)?,
            None if self.returns_set() => {}
            None => emit(JsonbResult::Null),
        }
        Ok(())
    }
}

impl Operation<'_> {
    fn apply(self, value: Cursor<'_>, environment: &dyn Environment, emit: Emit<'_>) -> Result<()> {
        match self {
            Operation::Return(output) => emit_value(value, output, emit)?,
            Operation::TypeName => emit(JsonbResult::Text(value.kind().name())),
            Operation::Length => emit(JsonbResult::Integer(extract::jsonb_length(value)?)),
            Operation::Contains(inner) => {
                emit(JsonbResult::Bool(order::contains(value, inner, &|| environment.check_interrupt())?));
            }
            Operation::HasKey(key) => emit(JsonbResult::Bool(extract::has_key(value, key)?)),
            Operation::HasKeys(keys, wanted) => emit(JsonbResult::Bool(extract::has_keys(value, keys, wanted)?)),
            Operation::Elements(output) => {
                extract::check_has_elements(value.kind())?;
                emit_items(value, output, emit)?;
            }
            Operation::Keys => {
                extract::check_has_keys("jsonb_object_keys", value.kind())?;
                emit_keys(value, emit)?;
            }
            Operation::MemberKeys(output) => {
                extract::check_has_members(value.kind(), output)?;
                emit_keys(value, emit)?;
            }
            Operation::MemberValues(output) => {
                extract::check_has_members(value.kind(), output)?;
                emit_items(value, output, emit)?;
            }
        }
        Ok(())
    }
}

fn emit_keys(object: Cursor<'_>, emit: Emit<'_>) -> Result<()> {
    (0..object.item_count()?).try_for_each(|position| object.key(position).map(|key| emit(JsonbResult::Text(key))))
}

fn emit_items(value: Cursor<'_>, output: Output, emit: Emit<'_>) -> Result<()> {
    (0..value.item_count()?).try_for_each(|position| emit_value(value.item(position)?, output, emit))
}

#[inline]
fn emit_value(value: Cursor<'_>, output: Output, emit: Emit<'_>) -> Result<()> {
    match (output, value) {
        (Output::Text, _) => emit(value.to_text()?.as_deref().map_or(JsonbResult::Null, JsonbResult::Text)),
        (Output::Json, Cursor::Binary(binary)) => emit(JsonbResult::Jsonb(binary)),
        (Output::Json, Cursor::Tree(tree)) => emit(JsonbResult::Text(&tree.to_string())),
    }
    Ok(())
}

fn built_in(call: &FunctionCall) -> Option<&'static str> {
    (call.code.is_some() && call.routine.is_none()).then_some(call.function.implementation)
}

/// Recognizes one operator. Returns its `jsonb` operand, the step that it takes, and what it does there.
fn operator(expr: &Expr) -> Option<(&Expr, Option<Step<'_>>, Operation<'_>)> {
    let jsonb = Operation::Return(Output::Json);
    let text = Operation::Return(Output::Text);
    let call = match &expr.kind {
        ExprKind::Call(call) => call,
        ExprKind::Subscript(operand, Subscripts::Element(path)) if operand.ty.id == TypeId::JSONB => {
            let path = path.iter().map(|step| step.as_constant().cloned()).collect::<Option<Vec<_>>>()?;
            return Some((&**operand, Some(Step::Subscripts(subscript_steps(&path).ok()??)), jsonb));
        }
        _ => return None,
    };
    let name = built_in(call)?;
    let (operand, constant) = match (name, call.arguments.as_slice()) {
        ("jsonb_typeof", [operand]) => return Some((operand, None, Operation::TypeName)),
        ("jsonb_array_length", [operand]) => return Some((operand, None, Operation::Length)),
        ("jsonb_contained", [constant, operand]) | (_, [operand, constant]) => (operand, constant.as_constant()?),
        _ => return None,
    };
    let (step, operation) = match (name, constant) {
        ("jsonb_object_field", Datum::Text(key)) => (Some(Step::Field(key.as_str())), jsonb),
        ("jsonb_object_field_text", Datum::Text(key)) => (Some(Step::Field(key.as_str())), text),
        ("jsonb_array_element", Datum::Int4(index)) => (Some(Step::Element(*index)), jsonb),
        ("jsonb_array_element_text", Datum::Int4(index)) => (Some(Step::Element(*index)), text),
        ("jsonb_extract_path", Datum::Array(path)) => (Some(Step::Path(path)), jsonb),
        ("jsonb_extract_path_text", Datum::Array(path)) => (Some(Step::Path(path)), text),
        ("jsonb_contains" | "jsonb_contained", Datum::Jsonb(inner)) => (None, Operation::Contains(inner)),
        ("jsonb_exists", Datum::Text(key)) => (None, Operation::HasKey(key.as_str())),
        ("jsonb_exists_any", Datum::Array(keys)) => (None, Operation::HasKeys(keys, Quantifier::Any)),
        ("jsonb_exists_all", Datum::Array(keys)) => (None, Operation::HasKeys(keys, Quantifier::All)),
        _ => return None,
    };
    Some((operand, step, operation))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::algebra::ColumnId;
    use crate::catalog;
    use crate::eval::evaluate_rows;
    use crate::functions::testing::Session;
    use crate::syntax::tree::Position;
    use crate::types::json::tests::values;
    use atoll_model::ErrorKind;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn call(key: &str, arguments: Vec<Expr>) -> Expr {
        let function = catalog::functions().iter().find(|function| function.implementation == key);
        let function = function.expect("a built-in function");
        Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), function.result, Position::default())
    }

    /// Applies each operator to an operand.
    fn operators(operand: &Expr, keys: &[String], index: i32, other: &Jsonb) -> Vec<Expr> {
        let path = Array::from_elements(TypeId::TEXT, keys.iter().map(|key| Datum::from(key.as_str())).collect());
        let key = Expr::constant(keys[0].as_str(), TypeId::TEXT);
        let path = Expr::constant(path, TypeId::TEXT_ARRAY);
        let index = Expr::constant(index, TypeId::INT4);
        let other = Expr::constant(other.clone(), TypeId::JSONB);
        let groups = [
            ("jsonb_object_field jsonb_object_field_text jsonb_exists", Some(key)),
            ("jsonb_array_element jsonb_array_element_text", Some(index)),
            ("jsonb_extract_path jsonb_extract_path_text jsonb_exists_any jsonb_exists_all", Some(path)),
            ("jsonb_contains", Some(other)),
            ("jsonb_typeof jsonb_array_length", None),
        ];
        let mut calls = Vec::new();
        for (names, constant) in groups {
            let arguments: Vec<Expr> = std::iter::once(operand.clone()).chain(constant).collect();
            calls.extend(names.split(' ').map(|name| call(name, arguments.clone())));
        }
        calls
    }

    /// Returns all chains of one or two operators on a column.
    fn chains(keys: &[String], index: i32, other: &Jsonb) -> Vec<Expr> {
        let single = operators(&Expr::column(ColumnId(0), TypeId::JSONB), keys, index, other);
        let operands = single.iter().filter(|expr| expr.ty.id == TypeId::JSONB);
        operands.flat_map(|operand| operators(operand, keys, index, other)).chain(single.clone()).collect()
    }

    fn binary(text: &str) -> Option<String> {
        let mut out = String::new();
        Encoder::default().encode(text)?.write(&mut out);
        Some(out)
    }

    fn run(expr: &Expr, value: &str, session: &Session) -> Result<Vec<Datum>> {
        let kernel = JsonbKernel::of(expr).expect("a kernel");
        let mut results = Vec::new();
        kernel.apply(Some(value), &mut Encoder::default(), session, &mut |result| {
            results.push(match result {
                JsonbResult::Null => Ok(Datum::Null),
                JsonbResult::Bool(value) => Ok(Datum::Bool(value)),
                JsonbResult::Integer(value) => Ok(Datum::Int4(value)),
                JsonbResult::Text(text) if expr.ty.id == TypeId::TEXT => Ok(Datum::from(text)),
                JsonbResult::Text(text) => Jsonb::parse_tree(text).map(Datum::Jsonb),
                JsonbResult::Jsonb(value) => Jsonb::parse_tree(value.text()).map(Datum::Jsonb),
            });
        })?;
        results.into_iter().collect()
    }

    #[test]
    fn damaged_values_never_cause_a_panic() -> Result<()> {
        let text = r#"{"a": {"a": "é\n", "b": [1, "a"]}, "b": [[], 2.5]}"#;
        let intact = binary(text).expect("canonical text").into_bytes();
        let session = Session::default();
        let chains = chains(&["a".to_owned(), "b".to_owned()], -1, &Jsonb::parse(text)?);
        let mut errors = Vec::new();
        for position in 0..intact.len() {
            for byte in [0, 2, b'"', b'[', b'\\', 127] {
                let mut damaged = intact.clone();
                damaged[position] = byte;
                let damaged = String::from_utf8_lossy(&damaged);
                errors.extend(chains.iter().filter_map(|expr| run(expr, &damaged, &session).err()));
            }
        }
        assert!(errors.iter().any(|error| error.kind() == ErrorKind::DataCorrupted));
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn kernels_agree_with_functions_on_the_tree(
            tree in values(),
            other in values(),
            keys in prop::collection::vec("[ab]{0,2}|-?[01]", 1..3),
            index in -2_i32..2,
        ) {
            let text = tree.to_string();
            let session = Session::default();
            // Text with a leading space has no binary form.
            let forms = [binary(&text), Some(format!(" {text}")), Some(text)];
            for expr in chains(&keys, index, &other) {
                let expected = evaluate_rows(&expr, vec![vec![Datum::Jsonb(tree.clone())]], 1, &session);
                let expected = expected.map_err(|error| error.to_string());
                for form in forms.iter().flatten() {
                    let actual = run(&expr, form, &session).map_err(|error| error.to_string());
                    prop_assert_eq!(&actual, &expected, "{:?}", expr);
                }
            }
        }
    }
}
