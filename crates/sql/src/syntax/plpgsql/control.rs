//! The statements that contain others: blocks, conditionals and loops.
//!
//! Invariant: each rule restores the scope that it started with.

use super::namespace::Meaning;
use super::state::{State, built_in, syntax_error};
use super::statements::statements;
use super::{
    Block, Branch, Command, Exceptions, IntegerRange, Loop, LoopKind, Sql, Statement, StatementKind, Variable,
    VariableType, cursors, declarations, embedded, messages,
};
use crate::syntax::build;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{self, Dml, ExprKind, Name, QueryBody};
use atoll_model::Result;

/// The name of the variable that holds the operand of CASE.
const CASE_OPERAND: &str = "operand of CASE";

/// Parses `<<label>>` if it is present.
pub(super) fn label(s: &mut State<'_>) -> Result<Option<Name>> {
    let label = s.eat_operator("<<").then(|| s.p.col_label()).transpose()?;
    if label.is_none() || s.eat_operator(">>") { Ok(label) } else { Err(s.p.unexpected()) }
}

fn end_label(s: &mut State<'_>, label: Option<&str>) -> Result<()> {
    if s.p.at_statement_end() {
        return Ok(());
    }
    if ["if", "loop", "case"].iter().any(|word| s.p.at_word(word)) {
        return Err(s.p.unexpected());
    }
    let end = s.p.col_label()?;
    match label {
        Some(label) if end == label => Ok(()),
        Some(label) => Err(syntax_error(format!("end label \"{end}\" differs from block's label \"{label}\""))),
        None => Err(syntax_error(format!("end label \"{end}\" specified for unlabeled block"))),
    }
}

fn end(s: &mut State<'_>, word: &str) -> Result<()> {
    s.p.expect_word("end").and_then(|()| s.p.expect_word(word))
}

pub(super) fn block(s: &mut State<'_>, name: Option<&str>) -> Result<Statement> {
    let outer = s.scope;
    let label = s.add_name(name.unwrap_or_default(), Meaning::Block)?;
    let variables = declarations::section(s)?;
    let line = s.line();
    s.p.expect_word("begin")?;
    let block = Block { label, variables, body: statements(s)?, exceptions: s.after("exception", exceptions)? };
    s.p.expect_word("end")?;
    s.scope = outer;
    end_label(s, name).map(|()| Statement { kind: StatementKind::Block(block), line })
}

fn exceptions(s: &mut State<'_>) -> Result<Exceptions> {
    let constant = |name: &str| Variable { name: name.into(), constant: true, ..Variable::default() };
    let sqlstate = s.declare(constant("sqlstate"))?;
    let sqlerrm = s.declare(constant("sqlerrm"))?;
    let mut handlers = Vec::new();
    while handlers.is_empty() || s.p.at_word("when") {
        s.p.expect_word("when")?;
        handlers.push((messages::handler_conditions(s)?, statements(s)?));
    }
    Ok(Exceptions { sqlstate, sqlerrm, handlers })
}

fn branch(s: &mut State<'_>) -> Result<Branch> {
    Ok(Branch { condition: embedded::expression_before(s, "THEN")?, body: statements(s)? })
}

/// Parses the rest of IF.
pub(super) fn conditional(s: &mut State<'_>) -> Result<StatementKind> {
    let mut branches = vec![branch(s)?];
    while s.p.eat_word("elsif") || s.p.eat_word("elseif") {
        branches.push(branch(s)?);
    }
    let otherwise = s.after("else", statements)?.unwrap_or_default();
    end(s, "if").map(|()| StatementKind::If(branches, otherwise))
}

/// Parses the rest of CASE.
pub(super) fn case(s: &mut State<'_>) -> Result<StatementKind> {
    let outer = s.scope;
    let mut operand = None;
    let mut branches = Vec::new();
    if !s.p.eat_word("when") {
        let value = embedded::expression_before(s, "WHEN")?;
        operand = Some((s.declare_plain(CASE_OPERAND, VariableType::Supplied)?, value));
    }
    while branches.is_empty() || s.p.eat_word("when") {
        let mut branch = branch(s)?;
        if operand.is_some() {
            compare_with_operand(&mut branch.condition);
        }
        branches.push(branch);
    }
    let otherwise = s.after("else", statements)?;
    s.scope = outer;
    end(s, "case").map(|()| StatementKind::Case { operand, branches, otherwise })
}

/// Turns `SELECT a, b` into `SELECT operand IN (a, b)`.
fn compare_with_operand(values: &mut Sql) {
    if let tree::Statement::Dml(Dml::Query(query)) = &mut *values.statement
        && let QueryBody::Select(select) = &mut query.body
        && !select.targets.is_empty()
    {
        let list = select.targets.drain(..).map(|target| target.expr).collect();
        let operand = Box::new(build::column(CASE_OPERAND));
        select.targets = build::targets([ExprKind::InList { operand, list, negated: false }.into()]);
    }
}

/// Parses a loop of any kind, from its first keyword.
pub(super) fn any_loop(s: &mut State<'_>, name: Option<&str>) -> Result<StatementKind> {
    let outer = s.scope;
    let label = s.add_name(name.unwrap_or_default(), Meaning::Loop)?;
    let kind = if s.p.eat_word("for") {
        for_header(s)?
    } else if s.p.eat_word("foreach") {
        let targets = s.targets()?;
        let slice = s.after("slice", |s| s.p.integer())?.unwrap_or(0);
        s.p.expect_word("in")?;
        s.p.expect_word("array")?;
        LoopKind::Array { targets, slice: slice.unsigned_abs() as usize, array: embedded::expression(s, &["loop"])? }
    } else {
        LoopKind::While(s.after("while", |s| embedded::expression(s, &["loop"]))?)
    };
    s.p.expect_word("loop")?;
    let body = statements(s)?;
    end(s, "loop")?;
    s.scope = outer;
    end_label(s, name).map(|()| StatementKind::Loop(Box::new(Loop { label, kind, body })))
}

fn for_header(s: &mut State<'_>) -> Result<LoopKind> {
    let names = s.list(State::dotted_name)?;
    s.p.expect_word("in")?;
    let own_variable = |s: &mut State<'_>, kind: &str, ty: &str| match names.as_slice() {
        [only] => s.declare_plain(&only.join("."), built_in(ty)),
        _ => Err(syntax_error(format!("{kind} FOR loop must have only one target variable"))),
    };
    if s.peek_variable().is_some_and(|variable| s.variables[variable].cursor.is_some()) {
        let open = cursors::open(s)?;
        return Ok(LoopKind::Cursor(own_variable(s, "cursor", "record")?.into(), open));
    }
    let command = if s.p.at_word("execute") {
        embedded::command(s)?
    } else {
        let reverse = s.p.eat_word("reverse");
        let text = embedded::text_until(s, &["..", "loop"])?;
        if s.p.eat(TokenKind::DotDot) {
            let first = embedded::expression_from(s, text)?;
            let last = embedded::expression(s, &["by", "loop"])?;
            let step = s.after("by", |s| embedded::expression(s, &["loop"]))?;
            let variable = own_variable(s, "integer", "int4")?;
            return Ok(LoopKind::Range(IntegerRange { variable, reverse, first, last, step }));
        }
        if reverse {
            return Err(syntax_error("cannot specify REVERSE in query FOR loop"));
        }
        Command::Static(embedded::statement_from(s, text)?)
    };
    if matches!(names.as_slice(), [only] if s.resolve(only).is_err()) {
        return Err(syntax_error(
            "loop variable of loop over rows must be a record variable or list of scalar variables",
        ));
    }
    Ok(LoopKind::Rows(names.iter().map(|names| s.target(names)).collect::<Result<_>>()?, command))
}

/// Parses the rest of EXIT or CONTINUE.
pub(super) fn exit(s: &mut State<'_>, continues: bool) -> Result<StatementKind> {
    let name = (!s.p.at(';') && !s.p.at_word("when")).then(|| s.p.col_label()).transpose()?;
    let found = s.namespace.outwards(s.scope).find(|(_, own, meaning)| match &name {
        Some(name) => name == own && !matches!(meaning, Meaning::Variable(_)),
        None => *meaning == Meaning::Loop,
    });
    let message = match (found, name) {
        (Some((_, name, Meaning::Block)), _) if continues => {
            format!("block label \"{name}\" cannot be used in CONTINUE")
        }
        (Some((label, ..)), _) => {
            let condition = s.after("when", |s| embedded::expression(s, &[]))?;
            return Ok(StatementKind::Exit { label, continues, condition });
        }
        (None, Some(name)) => {
            format!("there is no label \"{name}\" attached to any block or loop enclosing this statement")
        }
        (None, None) if continues => "CONTINUE cannot be used outside a loop".to_owned(),
        (None, None) => "EXIT cannot be used outside a loop, unless it has a label".to_owned(),
    };
    Err(syntax_error(message))
}
