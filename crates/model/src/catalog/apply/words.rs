//! Finds and renames column references in stored SQL text. The catalog has no parser, so this works on tokens.
//!
//! Invariants: in an expression (CHECK), a name is a column only where an operand is expected, so keywords, types,
//! functions and fields are never mistaken for one. In a whole statement, every name that may be a column counts.

mod tokens;

use tokens::{Token, TokenKind, tokenize};

/// PostgreSQL's reserved words, including those that may only name functions or types. As names they need quotes.
#[rustfmt::skip]
pub const RESERVED_WORDS: [&str; 100] = [
    "all", "analyse", "analyze", "and", "any", "array", "as", "asc", "asymmetric", "authorization", "binary", "both",
    "case", "cast", "check", "collate", "collation", "column", "concurrently", "constraint", "create", "cross",
    "current_catalog", "current_date", "current_role", "current_schema", "current_time", "current_timestamp",
    "current_user", "default", "deferrable", "desc", "distinct", "do", "else", "end", "except", "false", "fetch", "for",
    "foreign", "freeze", "from", "full", "grant", "group", "having", "ilike", "in", "initially", "inner", "intersect",
    "into", "is", "isnull", "join", "lateral", "leading", "left", "like", "limit", "localtime", "localtimestamp",
    "natural", "not", "notnull", "null", "offset", "on", "only", "or", "order", "outer", "overlaps", "placing",
    "primary", "references", "returning", "right", "select", "session_user", "similar", "some", "symmetric", "table",
    "tablesample", "then", "to", "trailing", "true", "union", "unique", "user", "using", "variadic", "verbose", "when",
    "where", "window", "with",
];

/// Words that are not reserved, but that Atoll's parser treats as syntax at the start of an operand.
const OPERAND_SYNTAX: [&str; 6] = ["exists", "interval", "lambda", "prior", "struct", "trim"];

/// Keywords that are complete operands.
#[rustfmt::skip]
const VALUE_KEYWORDS: [&str; 14] = [
    "null", "true", "false", "current_catalog", "current_date", "current_role", "current_schema", "current_time",
    "current_timestamp", "current_user", "localtime", "localtimestamp", "session_user", "user",
];

/// Keywords that follow an operand and are followed by another one.
const INFIX_KEYWORDS: [&str; 14] = [
    "and", "or", "between", "in", "like", "ilike", "escape", "when", "then", "else", "from", "for", "placing",
    "overlaps",
];

/// Whether an expression refers to a column.
pub(super) fn names_column(expression: &str, column: &str) -> bool {
    column_references(&tokenize(expression)).iter().any(|token| token.text == column)
}

/// Returns an expression with its references to a column renamed.
pub(super) fn rename_column(expression: &str, from: &str, to: &str) -> String {
    let is_plain = to.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
        && to.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && !RESERVED_WORDS.contains(&to)
        && !OPERAND_SYNTAX.contains(&to);
    let replacement = if is_plain { to.to_string() } else { format!("\"{}\"", to.replace('"', "\"\"")) };
    let tokens = tokenize(expression);
    let mut renamed = expression.to_owned();
    for token in column_references(&tokens).into_iter().rev().filter(|token| token.text == from) {
        renamed.replace_range(token.span.clone(), &replacement);
    }
    renamed
}

/// Whether statements may need a column: they name it, select all columns with `*`, or insert whole rows.
pub(super) fn may_read_column(statements: &str, column: &str) -> bool {
    let tokens = tokenize(statements);
    (0..tokens.len()).any(|at| {
        let (before, token, after) = (&tokens[..at], &tokens[at], &tokens[at + 1..]);
        let is_type = ends_with(before, &["::"]) || after.first().is_some_and(|next| next.kind == TokenKind::Literal);
        let is_field = ends_with(before, &["extract", "("]) && starts_with(after, &["from"]);
        let is_column = token.is_name() && !is_type && !is_field && !starts_with(after, &["("]);
        (is_column && token.text == column) || token.is("*") || (token.is("into") && inserts_whole_rows(after))
    })
}

/// Whether the tokens after `INTO` are a table without a column list.
fn inserts_whole_rows(tokens: &[Token]) -> bool {
    let source = tokens.iter().position(|token| token.is("values") || token.is("select") || token.is("with"));
    source.is_some_and(|source| !tokens[..source].iter().any(|token| token.is(")") || token.is("default")))
}

/// The tokens of an expression that are column names.
fn column_references(tokens: &[Token]) -> Vec<&Token> {
    let mut columns = vec![];
    let mut expects_operand = true;
    for (at, token) in tokens.iter().enumerate() {
        let (before, after) = (&tokens[..at], &tokens[at + 1..]);
        expects_operand = match token.kind {
            TokenKind::Literal => false,
            // A type follows `::`. A dot continues a column name, or else a type name or a field selection.
            TokenKind::Symbol if token.is("::") || token.is(".") => expects_operand,
            TokenKind::Symbol if token.is(")") => closes_operator(before),
            TokenKind::Symbol => !token.is("]"),
            _ if !expects_operand => is_infix_keyword(before, token),
            _ if ends_with(before, &["extract", "("]) => false,
            _ if starts_with(after, &["("]) || starts_with(after, &["."]) || starts_with(after, &["=", ">"]) => true,
            _ if is_prefix_keyword(before, token) => true,
            _ => {
                if !VALUE_KEYWORDS.iter().any(|word| token.is(word)) && !continues_typed_literal(after) {
                    columns.push(token);
                }
                false
            }
        };
    }
    columns
}

/// Whether a word that follows an operand is followed by another operand.
fn is_infix_keyword(before: &[Token], token: &Token) -> bool {
    INFIX_KEYWORDS.iter().any(|word| token.is(word))
        || (token.is("to") && ends_with(before, &["similar"]))
        || (token.is("zone") && ends_with(before, &["at", "time"]))
}

/// Whether a word in the place of an operand only introduces that operand.
fn is_prefix_keyword(before: &[Token], token: &Token) -> bool {
    let in_trim = || before.iter().rev().take(3).any(|token| token.is("trim"));
    token.kind == TokenKind::Word
        && match token.text.as_str() {
            "not" | "case" | "array" => true,
            "when" => ends_with(before, &["case"]),
            "symmetric" | "asymmetric" => ends_with(before, &["between"]),
            "both" | "leading" | "trailing" | "from" => in_trim(),
            _ => false,
        }
}

/// Whether the tokens after a name show that it starts a literal, as in `timestamp with time zone '…'`.
fn continues_typed_literal(after: &[Token]) -> bool {
    after.first().is_some_and(|next| {
        next.kind == TokenKind::Literal || ["with", "without", "precision", "varying"].iter().any(|word| next.is(word))
    })
}

/// Whether a closing parenthesis after these tokens ends `OPERATOR(pg_catalog.+)`.
fn closes_operator(before: &[Token]) -> bool {
    let opening = before.iter().rposition(|token| token.is("(") || token.is(")"));
    opening.is_some_and(|at| ends_with(&before[..=at], &["operator", "("]))
}

fn starts_with(tokens: &[Token], words: &[&str]) -> bool {
    tokens.len() >= words.len() && tokens.iter().zip(words).all(|(token, word)| token.is(word))
}

fn ends_with(tokens: &[Token], words: &[&str]) -> bool {
    tokens.len().checked_sub(words.len()).is_some_and(|start| starts_with(&tokens[start..], words))
}

#[cfg(test)]
mod tests {
    use super::{may_read_column, names_column, rename_column};

    #[test]
    fn words_are_found_outside_of_literals() {
        assert!(names_column("price > 0 AND Name <> 'x'", "name"));
        assert!(names_column("\"Odd name\" > 0", "Odd name"));
        assert!(!names_column("kind <> 'price'", "price"));
        assert!(!names_column("lower(kind) = 'a'", "lower"));
        assert!(may_read_column("SELECT * FROM t", "anything"));
        assert!(may_read_column("INSERT INTO t VALUES (1)", "anything"));
        assert!(may_read_column("INSERT INTO public.t (SELECT 1)", "anything"));
        assert!(!may_read_column("INSERT INTO t (a) VALUES (1)", "b"));
        assert!(may_read_column("-- the user's\n SELECT a /* ' */ FROM t", "a"));
        assert!(may_read_column(r"SELECT E'\'', $$'$$, a FROM t", "a"));
    }

    #[test]
    fn renaming_leaves_the_rest_as_it_is() {
        assert_eq!(rename_column("a > 0 AND b <> 'a' AND a(a) = \"a\"", "a", "c"), "c > 0 AND b <> 'a' AND a(c) = c");
        assert_eq!(rename_column("a > 0", "a", "New one"), "\"New one\" > 0");
        assert_eq!(rename_column("a > 0", "a", "null"), "\"null\" > 0");
    }

    /// In each expression, `@` marks the references to a column whose name also occurs in another role.
    #[test]
    fn only_column_references_are_renamed() {
        for (column, marked) in [
            ("year", "EXTRACT(YEAR FROM d) >= @"),
            ("year", "EXTRACT(YEAR FROM @) > 0 AND d + INTERVAL '1' YEAR > @"),
            ("date", "@::DATE > DATE '2000-01-01' AND CAST(@ AS DATE) < @"),
            ("text", "@::pg_catalog.text <> '' AND ARRAY[@]::TEXT[] <> '{}'"),
            ("time", "@::TIMESTAMP(3) WITH TIME ZONE AT TIME ZONE @ > TIME '10:00'"),
            ("zone", "at AT TIME ZONE @ > TIMESTAMP WITH TIME ZONE '2000-01-01'"),
            ("timestamp", "@ > TIMESTAMP WITHOUT TIME ZONE '2000-01-01'"),
            ("precision", "@::DOUBLE PRECISION > 1.5e-3 * @"),
            ("unknown", "@ IS NOT UNKNOWN OR NOT @"),
            ("escape", "@ NOT LIKE @ ESCAPE '!' AND @ SIMILAR TO @"),
            ("between", "@ NOT BETWEEN @ AND @"),
            ("end", "CASE WHEN @ THEN @ ELSE @ END IS DISTINCT FROM @"),
            ("both", "TRIM(BOTH 'x' FROM @) = SUBSTRING(@ FROM @ FOR @)"),
            ("days", "make_interval(days => @) > i"),
            ("e", r"@ <> E'it\'s e' AND @ <> $q$ e $q$"),
            ("u", "@ <> U&'u'"),
            ("c", "@ COLLATE \"c\" OPERATOR(pg_catalog.<) @ AND a[@:@] = (@)"),
            ("t", "t.@ > 0"),
        ] {
            let expression = marked.replace('@', column);
            assert_eq!(rename_column(&expression, column, "renamed"), marked.replace('@', "renamed"));
            assert!(!names_column(&marked.replace('@', "other"), column), "{marked}");
        }
    }

    #[test]
    fn fields_and_types_in_statements_are_not_columns() {
        let query = "SELECT EXTRACT(YEAR FROM d), t::DATE, TIME '10:00' FROM t";
        for name in ["year", "date", "time"] {
            assert!(!may_read_column(query, name), "{name}");
        }
        assert!(may_read_column(query, "d"));
    }
}
