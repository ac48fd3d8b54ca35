//! Reads the schema and the cases of the benchmark from their SQL files.
//!
//! A statement ends with a semicolon at the end of a line, and an empty line ends a case. A case begins with comments:
//! its name, and then the directives that [`Case`] describes. `:orders` and `:users` stand for the sizes of those tables.

const SCHEMA: &str = include_str!("schema.sql");
const CASES: &str = include_str!("cases.sql");

/// How the statements of a case reach the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// With the extended protocol.
    Extended,
    /// `-- unprepared`: with the simple protocol, because the statements create or change what they use.
    Simple,
    /// `-- connect`: with the simple protocol, on a new connection each time.
    NewConnection,
}

/// The statements that are timed together.
pub(super) struct Case {
    pub(super) name: String,
    /// `-- before: SQL`: the statements that run once, and are not timed.
    pub(super) preparation: Vec<String>,
    /// `-- parameter: EXPRESSION`: the values of `$1`, `$2` and so on, in terms of a random number `n`.
    pub(super) parameters: Vec<String>,
    pub(super) delivery: Delivery,
    pub(super) statements: Vec<String>,
}

/// Returns the statements that create and fill the tables.
pub(super) fn schema(orders: u32) -> Vec<String> {
    split_statements(&with_sizes(SCHEMA, orders))
}

/// Returns the cases in the order in which they must run.
pub(super) fn cases(orders: u32) -> Vec<Case> {
    with_sizes(CASES, orders).split("\n\n").map(parse_case).collect()
}

fn with_sizes(text: &str, orders: u32) -> String {
    text.replace(":orders", &orders.to_string()).replace(":users", &(orders / 4).to_string())
}

fn split_statements(text: &str) -> Vec<String> {
    let statements = text.split(";\n").map(|statement| statement.trim().trim_end_matches(';'));
    statements.filter(|statement| !statement.is_empty()).map(str::to_owned).collect()
}

fn parse_case(text: &str) -> Case {
    let comments: Vec<&str> = text.lines().map_while(|line| line.strip_prefix("-- ")).collect();
    let body: Vec<&str> = text.lines().skip(comments.len()).collect();
    let directives =
        |prefix: &str| comments.iter().filter_map(|comment| comment.strip_prefix(prefix)).map(str::to_owned).collect();
    let delivery = match comments.last() {
        Some(&"unprepared") => Delivery::Simple,
        Some(&"connect") => Delivery::NewConnection,
        _ => Delivery::Extended,
    };
    Case {
        name: comments.first().copied().unwrap_or_default().to_owned(),
        preparation: directives("before: "),
        parameters: directives("parameter: "),
        delivery,
        statements: split_statements(&body.join("\n")),
    }
}
