//! Sends a statement with parameters in place of its integer constants, as a driver does.

use atoll_e2e::wire::{Client, Error, Reply};

const INT4_OID: u32 = 23;

/// The commands that can have parameters.
const COMMANDS: [&str; 6] = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "MERGE"];

/// The constants after these operators remain, because `ON CONFLICT` needs them to find its index.
const INDEXED_OPERATORS: [&str; 2] = ["<>", "%"];

/// Runs a statement. The parameters have the type of the constants, so that the result is the same.
pub fn execute(client: &mut Client, sql: &str) -> Result<Reply, Error> {
    let (sql, values) = extract(sql);
    let encoded: Vec<[u8; 4]> = values.iter().map(|value| value.to_be_bytes()).collect();
    let parameters: Vec<Option<&[u8]>> = encoded.iter().map(|bytes| Some(bytes.as_slice())).collect();
    client.execute_typed(&sql, &vec![INT4_OID; values.len()], true, &parameters)
}

fn extract(sql: &str) -> (String, Vec<i32>) {
    let has_parameters = COMMANDS.iter().any(|command| sql.starts_with(command));
    let mut words: Vec<String> = Vec::new();
    let mut values = Vec::new();
    for word in sql.split(' ') {
        let digits = word.trim_matches(['(', ')', ',']);
        let is_indexed = words.last().is_some_and(|previous| INDEXED_OPERATORS.contains(&previous.as_str()));
        match digits.parse::<i32>() {
            Ok(value) if has_parameters && !is_indexed => {
                values.push(value);
                words.push(word.replace(digits, &format!("${}", values.len())));
            }
            _ => words.push(word.to_owned()),
        }
    }
    (words.join(" "), values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integer_constants_become_parameters() {
        let (sql, values) = extract("INSERT INTO a VALUES (5, -1, 1.0, '1 day') ON CONFLICT ((u % 5)) DO NOTHING");
        assert_eq!(sql, "INSERT INTO a VALUES ($1, $2, 1.0, '1 day') ON CONFLICT ((u % 5)) DO NOTHING");
        assert_eq!(values, [5, -1]);
    }
}
