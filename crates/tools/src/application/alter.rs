//! Derives the ALTER TABLE statements that turn one CREATE TABLE into another, as a suggestion to a user who has edited
//! a file.
//!
//! Invariant: the suggestion is either complete or absent. It is never executed.

/// A token: a word, a quoted string, a comma, or a parenthesized group. Also records whether whitespace precedes it.
#[derive(Clone, Copy)]
struct Token<'a> {
    text: &'a str,
    has_space_before: bool,
}

impl Token<'_> {
    fn is_any_of(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|word| word.eq_ignore_ascii_case(self.text))
    }
}

impl PartialEq for Token<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self.text.strip_prefix('('), other.text.strip_prefix('(')) {
            (Some(one), Some(other)) => tokenize(one) == tokenize(other),
            _ if self.text.starts_with(['\'', '"']) => self.text == other.text,
            _ => self.is_any_of(&[other.text]),
        }
    }
}

/// Returns the ALTER TABLE statements, one per line. Returns `None` if they cannot express the whole change, or if the
/// inputs do not define tables.
pub(super) fn suggest_alter(old: &str, new: &str) -> Option<String> {
    let old = tokenize(old);
    let new = tokenize(new);
    let old = Table::of(&old)?;
    let new = Table::of(&new)?;
    if old.clauses != new.clauses {
        return None;
    }
    let mut removed: Vec<_> = old.items.iter().filter(|item| !new.items.contains(item)).collect();
    let added: Vec<_> = new.items.iter().filter(|item| !old.items.contains(item)).collect();
    let mut changes = vec![];
    for item in added {
        if is_constraint(item) {
            changes.push(format!("ADD {}", text(item)));
        } else if let Some(position) = removed.iter().position(|old| old[0] == item[0]) {
            changes.extend(column_changes(removed.remove(position), item)?);
        } else if let Some(position) = removed.iter().position(|old| old[1..] == item[1..] && !new.has_column(old[0])) {
            changes.push(format!("RENAME COLUMN {} TO {}", removed.remove(position)[0].text, item[0].text));
        } else {
            changes.push(format!("ADD COLUMN {}", text(item)));
        }
    }
    for item in removed {
        match &item[..] {
            // Drop the constraint first, because a new one may reuse its name.
            [first, name, ..] if first.is_any_of(&["CONSTRAINT"]) => {
                changes.insert(0, format!("DROP CONSTRAINT {}", name.text))
            }
            _ if is_constraint(item) => return None,
            _ => changes.push(format!("DROP COLUMN {}", item[0].text)),
        }
    }
    let statements: Vec<String> = changes.iter().map(|change| format!("ALTER TABLE {} {change};", new.name)).collect();
    (!statements.is_empty()).then(|| statements.join("\n"))
}

struct Table<'a> {
    name: &'a str,
    /// The column and constraint definitions, each with at least one token.
    items: Vec<Vec<Token<'a>>>,
    /// The clauses after the column list.
    clauses: &'a [Token<'a>],
}

impl<'a> Table<'a> {
    fn of(statement: &'a [Token<'a>]) -> Option<Self> {
        let position = statement.iter().position(|word| word.text.starts_with('('))?;
        let (name, head) = statement[..position].split_last()?;
        if !head.iter().all(|word| word.is_any_of(&["CREATE", "TABLE", "TOPIC", "IF", "NOT", "EXISTS"])) {
            return None;
        }
        let list = tokenize(statement[position].text.strip_prefix('(')?.strip_suffix(')')?);
        let items = list.split(|word| word.text == ",").filter(|item| !item.is_empty()).map(<[_]>::to_vec).collect();
        Some(Table { name: name.text, items, clauses: &statement[position + 1..] })
    }

    fn has_column(&self, column: Token<'a>) -> bool {
        self.items.iter().any(|item| item[0] == column)
    }
}

fn is_constraint(item: &[Token<'_>]) -> bool {
    item[0].is_any_of(&["CONSTRAINT", "PRIMARY", "UNIQUE", "CHECK", "FOREIGN", "LIKE"])
}

/// Returns the changes that turn one column definition into another, or `None` if they differ in more than NOT NULL and
/// DEFAULT.
fn column_changes<'a>(old: &[Token<'a>], new: &[Token<'a>]) -> Option<Vec<String>> {
    let column = format!("ALTER COLUMN {}", new[0].text);
    let old = Column::of(old);
    let new = Column::of(new);
    let mut changes = vec![];
    if old.default != new.default {
        changes.push(match &new.default[..] {
            [] => format!("{column} DROP DEFAULT"),
            default => format!("{column} SET {}", text(default)),
        });
    }
    if old.not_null != new.not_null {
        changes.push(format!("{column} {} NOT NULL", if new.not_null { "SET" } else { "DROP" }));
    }
    (old.rest == new.rest).then_some(changes)
}

struct Column<'a> {
    not_null: bool,
    /// The DEFAULT clause, including the keyword.
    default: Vec<Token<'a>>,
    rest: Vec<Token<'a>>,
}

impl<'a> Column<'a> {
    fn of(definition: &[Token<'a>]) -> Self {
        const CLAUSES: [&str; 6] = ["CONSTRAINT", "PRIMARY", "UNIQUE", "CHECK", "REFERENCES", "COLLATE"];
        let mut rest = definition.to_vec();
        let not_null = rest.windows(2).position(|pair| pair[0].is_any_of(&["NOT"]) && pair[1].is_any_of(&["NULL"]));
        if let Some(position) = not_null {
            rest.drain(position..position + 2);
        }
        let from =
            rest.windows(2).position(|pair| !pair[0].is_any_of(&["BY", "SET"]) && pair[1].is_any_of(&["DEFAULT"]));
        let from = from.map_or(rest.len(), |before| before + 1);
        let length = rest[from..].iter().take_while(|word| !word.is_any_of(&CLAUSES)).count();
        let default = rest.drain(from..from + length).collect();
        Column { not_null: not_null.is_some(), default, rest }
    }
}

fn text(words: &[Token<'_>]) -> String {
    let parts = words.iter().flat_map(|word| [if word.has_space_before { " " } else { "" }, word.text]);
    parts.collect::<String>().trim_start().to_owned()
}

/// Splits SQL into tokens, skipping comments.
fn tokenize(sql: &str) -> Vec<Token<'_>> {
    let mut tokens = vec![];
    let mut offset = 0;
    let mut has_space_before = false;
    let mut depth = 0usize;
    let mut token_start = 0;
    while let Some(first) = sql[offset..].chars().next() {
        let rest = &sql[offset..];
        let through = |from: usize, end: &str| rest[from..].find(end).map_or(rest.len(), |n| from + n + end.len());
        let is_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.' | '$');
        let (length, is_blank) = match first {
            '-' if rest.starts_with("--") => (through(2, "\n"), true),
            '/' if rest.starts_with("/*") => (through(2, "*/"), true),
            '\'' | '"' => (through(1, &rest[..1]), false),
            _ if is_name(first) => (rest.find(|c| !is_name(c)).unwrap_or(rest.len()), false),
            _ => (first.len_utf8(), first.is_whitespace()),
        };
        if depth == 0 {
            token_start = offset;
        }
        offset += length;
        match first {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            if !is_blank {
                tokens.push(Token { text: &sql[token_start..offset], has_space_before });
            }
            has_space_before = is_blank;
        }
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_complete_change_or_nothing() {
        let table = |items: &str| format!("CREATE TABLE t (\n id int PRIMARY KEY, -- it's (\n {items})");
        for (old, new, expected) in [
            ("a int", "A  INT, b numeric(5, 2) DEFAULT 1.5", &["ADD COLUMN b numeric(5, 2) DEFAULT 1.5"][..]),
            ("a int, b text", "a int", &["DROP COLUMN b"]),
            ("a int", "b int", &["RENAME COLUMN a TO b"]),
            (
                "a text NOT NULL",
                "a text DEFAULT 'x,)'",
                &["ALTER COLUMN a SET DEFAULT 'x,)'", "ALTER COLUMN a DROP NOT NULL"],
            ),
            ("a int DEFAULT -1 UNIQUE", "a int UNIQUE", &["ALTER COLUMN a DROP DEFAULT"]),
            (
                "CONSTRAINT c CHECK (id > 0)",
                "CONSTRAINT c CHECK (id > 1)",
                &["DROP CONSTRAINT c", "ADD CONSTRAINT c CHECK (id > 1)"],
            ),
            ("a int", "a bigint, b int", &[]),
            ("a int, UNIQUE (a)", "a int", &[]),
            ("a int", "a int, b int) WITH (fragments = 2", &[]),
        ] {
            let expected: Vec<String> = expected.iter().map(|change| format!("ALTER TABLE t {change};")).collect();
            assert_eq!(suggest_alter(&table(old), &table(new)).unwrap_or_default(), expected.join("\n"), "{new}");
        }
        assert_eq!(suggest_alter("CREATE INDEX i ON t (a)", "CREATE INDEX i ON t (b)"), None);
    }
}
