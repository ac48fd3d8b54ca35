//! The canonical text of a JSON path.
//!
//! Invariant: the text is identical to PostgreSQL's. That includes its omission of the parentheses around some
//! operations that are followed by a step, as in `$?(1 + 2."a" > 1)`. Such a text does not parse to the same path.

use super::tree::{Expr, LAST_LEVEL, Pattern, Precedence, Predicate, Step, Tree};
use crate::stack::grow;
use crate::types::Jsonb;
use crate::types::json::write_quoted;

pub(super) fn write(tree: &Tree, out: &mut String) {
    if !tree.lax {
        out.push_str("strict ");
    }
    Printer { patterns: &tree.patterns, out }.expr(&tree.expr, true);
}

fn expr_precedence(expr: &Expr) -> Precedence {
    match expr {
        Expr::Unary(..) => Precedence::Sign,
        Expr::Binary(operator, ..) => operator.precedence(),
        Expr::Predicate(predicate) => predicate_precedence(predicate),
        Expr::Access(head, _) => expr_precedence(head),
        _ => Precedence::Primary,
    }
}

fn predicate_precedence(predicate: &Predicate) -> Precedence {
    match predicate {
        Predicate::Or(..) => Precedence::Or,
        Predicate::And(..) => Precedence::And,
        Predicate::Compare(..) | Predicate::StartsWith(..) => Precedence::Comparison,
        _ => Precedence::Primary,
    }
}

struct Printer<'a> {
    patterns: &'a [Pattern],
    out: &'a mut String,
}

impl Printer<'_> {
    fn text(&mut self, text: &str) {
        self.out.push_str(text);
    }

    fn group(&mut self, parenthesize: bool, write: impl FnOnce(&mut Self)) {
        self.text(if parenthesize { "(" } else { "" });
        grow(|| write(self));
        self.text(if parenthesize { ")" } else { "" });
    }

    /// Writes an expression. If `parenthesize` is true, an operation is put in parentheses.
    fn expr(&mut self, expr: &Expr, parenthesize: bool) {
        match expr {
            Expr::Literal(value) => value.write(self.out),
            Expr::Variable(name) => {
                self.text("$");
                write_quoted(name, self.out);
            }
            Expr::Root => self.text("$"),
            Expr::Current => self.text("@"),
            Expr::Last => self.text("last"),
            Expr::Unary(sign, operand) => self.group(parenthesize, |printer| {
                printer.text(sign.symbol());
                printer.operand(operand, Precedence::Sign);
            }),
            Expr::Binary(operator, left, right) => {
                self.group(parenthesize, |printer| {
                    printer.infix(left, operator.symbol(), right, operator.precedence())
                });
            }
            Expr::Predicate(predicate) => self.predicate(predicate, parenthesize),
            Expr::Access(head, steps) => {
                let is_number = matches!(**head, Expr::Literal(Jsonb::Number(_)));
                self.group(is_number, |printer| printer.expr(head, parenthesize));
                for step in steps {
                    grow(|| self.step(step));
                }
            }
        }
    }

    fn operand(&mut self, operand: &Expr, parent: Precedence) {
        self.expr(operand, expr_precedence(operand) <= parent);
    }

    fn infix(&mut self, left: &Expr, symbol: &str, right: &Expr, precedence: Precedence) {
        self.operand(left, precedence);
        self.out.extend([" ", symbol, " "]);
        self.operand(right, precedence);
    }

    fn predicate(&mut self, predicate: &Predicate, parenthesize: bool) {
        let precedence = predicate_precedence(predicate);
        match predicate {
            Predicate::And(left, right) | Predicate::Or(left, right) => self.group(parenthesize, |printer| {
                printer.predicate(left, predicate_precedence(left) <= precedence);
                printer.text(if precedence == Precedence::And { " && " } else { " || " });
                printer.predicate(right, predicate_precedence(right) <= precedence);
            }),
            Predicate::Not(operand) => self.delimited("!", operand, ""),
            Predicate::IsUnknown(operand) => self.delimited("", operand, " is unknown"),
            Predicate::Exists(operand) => {
                self.text("exists ");
                self.group(true, |printer| printer.expr(operand, false));
            }
            Predicate::Compare(comparison, left, right) => {
                self.group(parenthesize, |printer| printer.infix(left, comparison.symbol(), right, precedence));
            }
            Predicate::StartsWith(left, right) => {
                self.group(parenthesize, |printer| printer.infix(left, "starts with", right, precedence));
            }
            Predicate::LikeRegex(operand, index) => self.group(parenthesize, |printer| printer.like(operand, *index)),
        }
    }

    /// Writes a predicate in parentheses, between `before` and `after`.
    fn delimited(&mut self, before: &str, predicate: &Predicate, after: &str) {
        self.text(before);
        self.group(true, |printer| printer.predicate(predicate, false));
        self.text(after);
    }

    fn like(&mut self, operand: &Expr, index: usize) {
        let patterns = self.patterns;
        let Pattern { text, flags } = &patterns[index];
        self.expr(operand, true);
        self.text(" like_regex ");
        write_quoted(text, self.out);
        if !flags.is_empty() {
            self.text(" flag ");
            write_quoted(flags, self.out);
        }
    }

    fn step(&mut self, step: &Step) {
        let level = |level: u32| if level == LAST_LEVEL { "last".to_owned() } else { level.to_string() };
        match step {
            Step::Member(key) => {
                self.text(".");
                write_quoted(key, self.out);
            }
            Step::AllMembers => self.text(".*"),
            Step::Elements(subscripts) => self.subscripts(subscripts),
            Step::AllElements => self.text("[*]"),
            Step::Descendants { first: 0, last: LAST_LEVEL } => self.text(".**"),
            Step::Descendants { first, last } if first == last => self.text(&format!(".**{{{}}}", level(*first))),
            Step::Descendants { first, last } => self.text(&format!(".**{{{} to {}}}", level(*first), level(*last))),
            Step::Filter(predicate) => self.delimited("?", predicate, ""),
            Step::Method(method) => self.out.extend([".", method.name(), "()"]),
            Step::Decimal(arguments) => {
                let arguments: Vec<String> = arguments.iter().map(i64::to_string).collect();
                self.text(&format!(".decimal({})", arguments.join(",")));
            }
            Step::Conversion(target, None) => self.out.extend([".", target.name(), "()"]),
            Step::Conversion(target, Some(precision)) => self.text(&format!(".{}({precision})", target.name())),
            Step::Datetime(template) => {
                self.text(".datetime(");
                if let Some(template) = template {
                    write_quoted(template, self.out);
                }
                self.text(")");
            }
        }
    }

    fn subscripts(&mut self, subscripts: &[(Expr, Option<Expr>)]) {
        for (position, (from, to)) in subscripts.iter().enumerate() {
            self.text(if position == 0 { "[" } else { "," });
            self.expr(from, false);
            if let Some(to) = to {
                self.text(" to ");
                self.expr(to, false);
            }
        }
        self.text("]");
    }
}
