//! Evaluates XPath 1.0, for `xpath` and `xpath_exists`.
//!
//! Invariants: a set of nodes is in document order and has no duplicates. The intermediate values have a limited total
//! size. The running time can be exponential in the expression, so every loop over nodes checks for interrupts.

use super::syntax::{self, Expr, Step, invalid};
use super::tree::{Kind, Tree, XML_NAMESPACE, escape};
use crate::catalog::TypeId;
use crate::functions::string::build::append;
use crate::functions::string::edit::translate;
use crate::functions::{Call, Environment};
use crate::stack::grow;
use crate::types::{Array, Datum};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::cell::Cell;
use std::collections::BTreeSet;

const MAX_HELD_BYTES: usize = 512 << 20;

enum Value {
    Nodes(Vec<usize>),
    Bool(bool),
    Number(f64),
    Text(String),
}

impl Value {
    fn is_true(&self) -> bool {
        match self {
            Value::Nodes(nodes) => !nodes.is_empty(),
            Value::Bool(value) => *value,
            Value::Number(number) => number.abs() > 0.0,
            Value::Text(text) => !text.is_empty(),
        }
    }

    fn size(&self) -> usize {
        match self {
            Value::Nodes(nodes) => size_of_val(nodes.as_slice()),
            Value::Text(text) => text.len(),
            Value::Bool(_) | Value::Number(_) => 0,
        }
    }

    fn into_nodes(self) -> Result<Vec<usize>> {
        let Value::Nodes(nodes) = self else { return Err(invalid("An operand is not a set of nodes.".to_owned())) };
        Ok(nodes)
    }
}

/// The context node, and its position in a set of `size` nodes.
#[derive(Clone, Copy)]
struct Focus {
    node: usize,
    position: usize,
    size: usize,
}

const ROOT: Focus = Focus { node: 0, position: 1, size: 1 };

pub(super) fn run(call: &Call<'_>) -> Result<Datum> {
    let expr = syntax::parse(call.argument(0)?, namespaces(call.argument(2)?)?)?;
    let document = call.argument::<&str>(1)?.replace("\r\n", "\n").replace('\r', "\n");
    let evaluator = Evaluator::new(&document, call.environment)?;
    let value = evaluator.evaluate(&expr, ROOT)?;
    if call.name != "xpath" {
        return Ok(Datum::Bool(value.is_true() || !matches!(value, Value::Nodes(_))));
    }
    let mut items = Vec::<Datum>::new();
    let mut size = 0;
    match value {
        Value::Nodes(nodes) => {
            for node in nodes {
                call.environment.check_interrupt()?;
                let mut out = String::new();
                evaluator.tree.write(node, node, &mut out)?;
                size += out.len();
                check_value_size(size)?;
                items.push(out.into());
            }
        }
        Value::Number(number) => items.push(Datum::Float8(number).try_to_text(call.settings())?.into()),
        other => items.push(escape(&evaluator.text(&other))?.into()),
    }
    Ok(Array::from_elements(TypeId::XML, items).into())
}

fn namespaces(mapping: Option<&Array>) -> Result<Vec<(&str, &str)>> {
    let mut pairs = vec![("xml", XML_NAMESPACE)];
    let Some(array) = mapping.filter(|array| !array.elements().is_empty()) else { return Ok(pairs) };
    if !matches!(array.dimensions(), [_, inner] if inner.length == 2) {
        return Err(Error::with_sqlstate("22000", "invalid array for XML namespace mapping"));
    }
    for pair in array.elements().chunks(2) {
        let pair = pair[0].get::<Option<&str>>()?.zip(pair[1].get::<Option<&str>>()?);
        pairs.push(pair.ok_or_else(|| Error::with_sqlstate("22004", "neither namespace name nor URI may be null"))?);
    }
    Ok(pairs)
}

struct Evaluator<'a> {
    tree: Tree<'a>,
    environment: &'a dyn Environment,
    /// The size of the values that unfinished expressions hold.
    held: Cell<usize>,
}

impl<'a> Evaluator<'a> {
    fn new(document: &'a str, environment: &'a dyn Environment) -> Result<Self> {
        Ok(Evaluator { tree: Tree::parse(document, environment)?, environment, held: Cell::new(0) })
    }

    fn set_held(&self, bytes: usize) -> Result<()> {
        if bytes > MAX_HELD_BYTES {
            return Err(Error::new(ErrorKind::ProgramLimit, "XPath expression needs too much memory"));
        }
        self.held.set(bytes);
        Ok(())
    }

    fn text(&self, value: &Value) -> String {
        match value {
            Value::Nodes(nodes) => nodes.first().map(|node| self.tree.text(*node)).unwrap_or_default(),
            Value::Bool(value) => value.to_string(),
            Value::Number(number) => format_number(*number),
            Value::Text(text) => text.clone(),
        }
    }

    fn number(&self, value: &Value) -> f64 {
        match value {
            Value::Bool(value) => u8::from(*value).into(),
            Value::Number(number) => *number,
            _ => parse_number(&self.text(value)),
        }
    }

    fn evaluate(&self, expr: &Expr<'_>, focus: Focus) -> Result<Value> {
        self.environment.check_interrupt()?;
        let held = self.held.get();
        let value = grow(|| match expr {
            Expr::Root => Ok(Value::Nodes(vec![0])),
            Expr::Context => Ok(Value::Nodes(vec![focus.node])),
            Expr::Number(number) => Ok(Value::Number(*number)),
            Expr::Text(text) => Ok(Value::Text((*text).to_owned())),
            Expr::Call(name, arguments) => self.call(name, arguments, focus),
            Expr::Binary(operator, operands) => self.binary(operator, operands, focus),
            Expr::Path(start, predicates, steps) => {
                let nodes = self.filter(self.evaluate(start, focus)?.into_nodes()?, predicates)?;
                steps.iter().try_fold(nodes, |nodes, step| self.step(&nodes, step)).map(Value::Nodes)
            }
        })?;
        self.set_held(held + value.size())?;
        Ok(value)
    }

    fn filter(&self, mut nodes: Vec<usize>, predicates: &[Expr<'_>]) -> Result<Vec<usize>> {
        let held = self.held.get();
        for predicate in predicates {
            let size = nodes.len();
            for (node, position) in std::mem::take(&mut nodes).into_iter().zip(1_usize..) {
                let is_kept = match self.evaluate(predicate, Focus { node, position, size })? {
                    Value::Number(number) => number == position as f64,
                    other => other.is_true(),
                };
                nodes.extend(is_kept.then_some(node));
                self.held.set(held);
            }
        }
        Ok(nodes)
    }

    fn step(&self, origins: &[usize], step: &Step<'_>) -> Result<Vec<usize>> {
        let mut found = BTreeSet::<usize>::new();
        let held = self.held.get();
        for origin in origins {
            self.environment.check_interrupt()?;
            let mut nodes = self.axis(step.axis, *origin)?;
            self.set_held(held + (origins.len() + found.len() + nodes.len()) * size_of::<usize>())?;
            nodes.retain(|id| {
                let node = &self.tree.nodes[*id];
                (step.kinds.is_empty() || step.kinds.contains(&node.kind))
                    && step.name.is_none_or(|name| name == node.split_name().1)
                    && step.uri.is_none_or(|uri| uri == node.uri())
            });
            found.extend(self.filter(nodes, &step.predicates)?);
        }
        self.held.set(held);
        Ok(found.into_iter().collect())
    }

    /// Returns the nodes of an axis, nearest first.
    fn axis(&self, axis: &str, id: usize) -> Result<Vec<usize>> {
        let tree = &self.tree;
        let node = &self.tree.nodes[id];
        let is_content = |own: &usize| tree.nodes[*own].kind != Kind::Attribute;
        let siblings = node.parent.filter(|_| is_content(&id)).into_iter().flat_map(|parent| tree.children(parent));
        Ok(match axis {
            "self" => vec![id],
            "parent" => node.parent.into_iter().collect(),
            "child" => tree.children(id).collect(),
            "attribute" => tree.attributes(id).collect(),
            "ancestor" => tree.lineage(id).skip(1).collect(),
            "ancestor-or-self" => tree.lineage(id).collect(),
            "descendant" => (id + 1..node.end).filter(is_content).collect(),
            "descendant-or-self" => (id..node.end).filter(|own| *own == id || is_content(own)).collect(),
            "following" => {
                // As in PostgreSQL, an attribute is not followed by the content of its element.
                let start = tree.lineage(id).find(is_content).map_or(node.end, |own| tree.nodes[own].end);
                (start..tree.nodes.len()).filter(is_content).collect()
            }
            "preceding" => (0..id).rev().filter(|own| is_content(own) && tree.nodes[*own].end <= id).collect(),
            "following-sibling" => siblings.filter(|own| *own > id).collect(),
            "preceding-sibling" => {
                let mut earlier: Vec<usize> = siblings.take_while(|own| *own < id).collect();
                earlier.reverse();
                earlier
            }
            _ => return Err(Error::unsupported(format!("XPath axis \"{axis}\" is not supported"))),
        })
    }

    fn binary(&self, operator: &str, [left, right]: &[Expr<'_>; 2], focus: Focus) -> Result<Value> {
        let a = self.evaluate(left, focus)?;
        if operator == (if a.is_true() { "or" } else { "and" }) {
            return Ok(Value::Bool(a.is_true()));
        }
        let b = self.evaluate(right, focus)?;
        Ok(match operator {
            "or" | "and" => Value::Bool(b.is_true()),
            "+" => Value::Number(self.number(&a) + self.number(&b)),
            "-" => Value::Number(self.number(&a) - self.number(&b)),
            "*" => Value::Number(self.number(&a) * self.number(&b)),
            "div" => Value::Number(self.number(&a) / self.number(&b)),
            "mod" => Value::Number(self.number(&a) % self.number(&b)),
            "|" => {
                let all: BTreeSet<usize> = a.into_nodes()?.into_iter().chain(b.into_nodes()?).collect();
                Value::Nodes(all.into_iter().collect())
            }
            _ => Value::Bool(self.compare(operator, &a, &b)?),
        })
    }

    /// Returns true if the string value of one of the nodes passes a test.
    fn any(&self, nodes: &[usize], test: &dyn Fn(Value) -> Result<bool>) -> Result<bool> {
        for node in nodes {
            self.environment.check_interrupt()?;
            if test(Value::Text(self.tree.text(*node)))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn compare(&self, operator: &str, a: &Value, b: &Value) -> Result<bool> {
        Ok(match (a, operator, b) {
            (Value::Nodes(_), _, Value::Bool(_)) | (Value::Bool(_), _, Value::Nodes(_)) => {
                self.compare(operator, &Value::Bool(a.is_true()), &Value::Bool(b.is_true()))?
            }
            (Value::Nodes(nodes), ..) => self.any(nodes, &|own| self.compare(operator, &own, b))?,
            (.., Value::Nodes(nodes)) => self.any(nodes, &|own| self.compare(operator, a, &own))?,
            (_, "<", _) => self.number(a) < self.number(b),
            (_, "<=", _) => self.number(a) <= self.number(b),
            (_, ">", _) => self.number(a) > self.number(b),
            (_, ">=", _) => self.number(a) >= self.number(b),
            (_, "!=", _) => !self.compare("=", a, b)?,
            (Value::Bool(_), ..) | (.., Value::Bool(_)) => a.is_true() == b.is_true(),
            (Value::Text(a), _, Value::Text(b)) => a == b,
            _ => self.number(a) == self.number(b),
        })
    }

    fn call(&self, name: &str, arguments: &[Expr<'_>], focus: Focus) -> Result<Value> {
        // An omitted argument is the context node.
        let value = |index: usize| match arguments.get(index) {
            Some(argument) => self.evaluate(argument, focus),
            None => Ok(Value::Nodes(vec![focus.node])),
        };
        let text = |index: usize| -> Result<String> {
            let held = self.held.get();
            let text = self.text(&value(index)?);
            self.set_held(held + text.len()).map(|()| text)
        };
        let number = |index: usize| value(index).map(|own| self.number(&own));
        let nodes = || value(0).and_then(Value::into_nodes);
        // The root has no name.
        let first = || nodes().map(|own| own.first().copied().unwrap_or(0));
        Ok(match (name, arguments.len()) {
            ("last", 0) => Value::Number(focus.size as f64),
            ("position", 0) => Value::Number(focus.position as f64),
            ("count", 1) => Value::Number(nodes()?.len() as f64),
            ("name", 0 | 1) => Value::Text(self.tree.nodes[first()?].name.to_owned()),
            ("local-name", 0 | 1) => Value::Text(self.tree.nodes[first()?].split_name().1.to_owned()),
            ("namespace-uri", 0 | 1) => Value::Text(self.tree.nodes[first()?].uri().to_owned()),
            ("string", 0 | 1) => Value::Text(text(0)?),
            ("concat", 2..) => {
                let mut out = String::new();
                (0..arguments.len()).try_for_each(|index| append(&mut out, &text(index)?))?;
                Value::Text(out)
            }
            ("starts-with", 2) => Value::Bool(text(0)?.starts_with(text(1)?.as_str())),
            ("contains", 2) => Value::Bool(text(0)?.contains(text(1)?.as_str())),
            ("substring-before" | "substring-after", 2) => {
                let whole = text(0)?;
                let separator = text(1)?;
                let (before, after) = whole.split_once(separator.as_str()).unwrap_or_default();
                Value::Text(String::from(if name == "substring-before" { before } else { after }))
            }
            ("substring", count @ (2 | 3)) => {
                let whole = text(0)?;
                let start = round(number(1)?);
                let end = if count == 3 { start + round(number(2)?) } else { f64::INFINITY };
                let kept = whole.chars().zip(1_u32..).filter(|(_, own)| (start..end).contains(&f64::from(*own)));
                Value::Text(kept.map(|(character, _)| character).collect())
            }
            ("string-length", 0 | 1) => Value::Number(text(0)?.chars().count() as f64),
            ("normalize-space", 0 | 1) => Value::Text(normalize_space(&text(0)?)),
            ("translate", 3) => Value::Text(translate(&text(0)?, &text(1)?, &text(2)?)?),
            ("boolean", 1) => Value::Bool(value(0)?.is_true()),
            ("not", 1) => Value::Bool(!value(0)?.is_true()),
            ("true" | "false", 0) => Value::Bool(name == "true"),
            ("lang", 1) => Value::Bool(self.has_language(focus.node, &text(0)?)),
            ("number", 0 | 1) => Value::Number(number(0)?),
            ("sum", 1) => Value::Number(self.sum(&nodes()?)?),
            ("floor", 1) => Value::Number(number(0)?.floor()),
            ("ceiling", 1) => Value::Number(number(0)?.ceil()),
            ("round", 1) => Value::Number(round(number(0)?)),
            ("id", 1) => return Err(Error::unsupported("XPath function id() is not supported")),
            (_, count) => return Err(invalid(format!("There is no function {name} with {count} arguments."))),
        })
    }

    fn sum(&self, nodes: &[usize]) -> Result<f64> {
        nodes.iter().try_fold(0.0, |sum: f64, node| {
            self.environment.check_interrupt().map(|()| sum + parse_number(&self.tree.text(*node)))
        })
    }

    fn has_language(&self, id: usize, language: &str) -> bool {
        let tree = &self.tree;
        let tag = |text: &str| format!("{}-", text.to_ascii_lowercase());
        let found =
            tree.lineage(id).flat_map(|own| tree.attributes(own)).find(|own| tree.nodes[*own].name == "xml:lang");
        found.is_some_and(|own| tag(&tree.nodes[own].value).starts_with(tag(language).as_str()))
    }
}

fn normalize_space(text: &str) -> String {
    text.split_ascii_whitespace().flat_map(|word| [" ", word]).skip(1).collect()
}

/// Rounds halves up.
fn round(number: f64) -> f64 {
    if number - number.floor() >= 0.5 { number.ceil() } else { number.floor() }
}

fn parse_number(text: &str) -> f64 {
    let text = text.trim_ascii();
    let is_decimal = text.trim_start_matches(['-', '.']).starts_with(|c: char| c.is_ascii_digit());
    if is_decimal { text.parse().unwrap_or(f64::NAN) } else { f64::NAN }
}

/// Prints about 15 significant digits, as PostgreSQL's XML library does.
fn format_number(number: f64) -> String {
    let trim = |digits: &str| digits.trim_end_matches('0').trim_end_matches('.').to_owned();
    let size = number.abs();
    if !number.is_finite() {
        number.to_string().replace("inf", "Infinity")
    } else if number.fract() == 0.0 && size < f64::from(i32::MAX) {
        (number as i32).to_string()
    } else if (1e-5..=1e9).contains(&size) {
        let place = size.log10() as i32;
        let decimals = (15 - place - i32::from(place > 0)) as usize;
        trim(&format!("{number:.decimals$}"))
    } else {
        let text = format!("{number:.14e}");
        let (digits, exponent) = text.split_once('e').unwrap_or_default();
        format!("{}e{:+03}", trim(digits), exponent.parse::<i32>().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::pattern::testing::Session;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    const DOCUMENT: &str =
        "<?p d?><r xmlns:n='u' k=\"&lt;>\"><n:é xml:lang='en'>1<![CDATA[<]]></n:é><!--c--><e>2.5</e><e/>&#65;</r>";
    const PATHS: [&str; 5] = [
        "/r/n:é[lang('en')]/text() | //@k/.. | /",
        "(//e)[last()]/preceding::node()[position() mod 2 = 1]",
        "concat(sum(//e[1]) div -3, substring(name(/*), .5, 1e9))",
        "//*[. != 'é' or @* <= 2]/following-sibling::*",
        "//processing-instruction('p') | //comment()/ancestor::*",
    ];
    const FRAGMENT: &str = "[\\-0-9erné'\"()\\[\\]<>=,.:*!?&;#|@/ \\x0c]{0,3}";

    /// Returns the markup of the resulting nodes, or the text of another value.
    fn select(path: &str, document: &str, available_bytes: usize) -> Result<String> {
        let session = Session::default();
        let mut out = String::new();
        let evaluator = Evaluator::new(document, &session)?;
        evaluator.held.set(MAX_HELD_BYTES - available_bytes);
        let value = evaluator.evaluate(&syntax::parse(path, vec![("n", "u")])?, ROOT)?;
        let Value::Nodes(nodes) = &value else { return Ok(evaluator.text(&value)) };
        assert!(nodes.is_sorted_by(|a, b| a < b), "{path}");
        nodes.iter().try_for_each(|node| evaluator.tree.write(*node, *node, &mut out))?;
        Ok(out)
    }

    fn mutate(text: &str, position: usize, inserted: &str) -> String {
        let cut = position % text.len();
        text.chars().take(cut).chain(inserted.chars()).chain(text.chars().skip(cut + 1)).collect()
    }

    #[test]
    fn depth_and_memory_are_limited() {
        let failure = |path: &str, document: &str| select(path, document, 10_000).err().map(|error| error.kind());
        let nest = |open: &str, close: &str, depth: usize| format!("{}1{}", open.repeat(depth), close.repeat(depth));
        for (open, close) in [("(", ")"), ("-", ""), ("not(", ")"), ("a[", "]"), ("1+", "")] {
            assert_eq!(failure(&nest(open, close, 450), "<a/>"), None);
            assert_eq!(failure(&nest(open, close, 50_000), "<a/>"), Some(ErrorKind::StatementTooComplex));
        }
        assert_eq!(failure("/", &nest("<a>", "</a>", 250)), None);
        assert_eq!(failure("/", &nest("<a>", "</a>", 300)), Some(ErrorKind::ProgramLimit));
        let document = format!("<a>{}</a>", "<b>0123456789</b>".repeat(100));
        assert_eq!(failure("//b[string(/)]", &document), None);
        for (open, close) in [("contains(/, ", ")"), ("string(/) = (", ")"), ("/a/b[", "]")] {
            assert_eq!(failure(&nest(open, close, 20), &document), Some(ErrorKind::ProgramLimit));
        }
    }

    proptest! {
        #![proptest_config(Config {
            cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default()
        })]

        #[test]
        fn mutated_input_is_rejected_or_evaluated(
            index in 0..PATHS.len(),
            position in 0..1000_usize,
            inserted in FRAGMENT,
        ) {
            let _ = select(&mutate(PATHS[index], position, &inserted), DOCUMENT, MAX_HELD_BYTES);
            let document = mutate(DOCUMENT, position, &inserted);
            if let Ok(markup) = select("/*", &document, MAX_HELD_BYTES) {
                prop_assert!(select(PATHS[index], &document, MAX_HELD_BYTES).is_ok());
                prop_assert_eq!(select("/*", &markup, MAX_HELD_BYTES).ok(), Some(markup.clone()));
            }
        }
    }
}
