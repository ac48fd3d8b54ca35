//! Reads the schema and the cases of the benchmark from their SQL files.
//!
//! A statement ends with a semicolon at the end of a line, and an empty line ends a case. A case begins with comments:
//! its name, and then the directives that [`Case`] describes. `:orders` and `:users` stand for the sizes of those tables.

const SCHEMA: &str = include_str!("schema.sql");
const CASES: &str = include_str!("cases.sql");

const MAX_RUNS_PER_ROUND: usize = 1000;
/// The warm-up doubles its runs up to those of a round, so it has fewer than this many rounds would.
const WARM_UP_ROUNDS: usize = 2;
/// The rounds that fit in any limit on a case's runs.
const MIN_ROUNDS: usize = 20;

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
    /// `-- run limit: N`: for a case that uses something up. A dropped column still counts toward a table's 1,600.
    run_limit: usize,
}

impl Case {
    pub(super) fn max_runs_per_round(&self) -> usize {
        MAX_RUNS_PER_ROUND.min(self.run_limit / (WARM_UP_ROUNDS + MIN_ROUNDS))
    }

    /// Returns the most rounds that may follow the warm-up. They form pairs, which have both orders of the servers.
    pub(super) fn max_rounds(&self, runs_per_round: usize) -> usize {
        let rounds = self.run_limit / runs_per_round - WARM_UP_ROUNDS;
        rounds - rounds % 2
    }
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
    let run_limit = comments.iter().find_map(|comment| comment.strip_prefix("run limit: ")?.parse().ok());
    Case {
        name: comments.first().copied().unwrap_or_default().to_owned(),
        preparation: directives("before: "),
        parameters: directives("parameter: "),
        delivery,
        statements: split_statements(&body.join("\n")),
        run_limit: run_limit.unwrap_or(usize::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_columns_stay_below_the_limit_of_a_table() {
        const FREE_COLUMNS: usize = 1590;
        let cases = cases(2000);
        let drops_column = |case: &&Case| case.statements.iter().any(|statement| statement.ends_with("DROP extra"));
        let case = cases.iter().find(drops_column).expect("a case drops a column");
        for runs in [1, 2, 32, case.max_runs_per_round()] {
            let warm_up = runs.next_power_of_two() - 1;
            let rounds = case.max_rounds(runs);
            assert!(rounds >= MIN_ROUNDS, "{rounds} rounds of {runs} runs");
            assert!(warm_up + rounds * runs <= FREE_COLUMNS, "{rounds} rounds of {runs} runs");
        }
    }
}
