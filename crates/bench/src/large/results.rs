//! Collects the measurements of Atoll and PostgreSQL, and renders them side by side.

use atoll_cli::term;

use crate::deployment::System;
use crate::ratio::{INTERVAL, Ratio};
use crate::report::{Table, geometric_mean, number, ratio};

struct Row {
    name: String,
    /// The values of Atoll and of PostgreSQL, one for each round.
    values: [Vec<f64>; 2],
}

/// The measurements so far, in the order in which they began.
#[derive(Default)]
pub(super) struct Results {
    rows: Vec<Row>,
    notes: Vec<String>,
}

impl Results {
    pub(super) fn record(&mut self, name: &str, system: System, value: f64) {
        term::eprint_line(format_args!("large, {}: {name}: {}", system.title(), number(value)));
        let position = self.rows.iter().position(|row| row.name == name).unwrap_or(self.rows.len());
        if position == self.rows.len() {
            self.rows.push(Row { name: name.to_owned(), values: Default::default() });
        }
        self.rows[position].values[usize::from(system.is_postgres())].push(value);
    }

    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Renders the results. A ratio has an interval only if the systems have alternated.
    pub(super) fn into_table(self, title: String, has_alternated: bool) -> Table {
        let mut table = Table::new(title, &["measurement", "Atoll", "PostgreSQL", "ratio", INTERVAL]);
        for Row { name, values: [own, other] } in self.rows {
            let has_rounds = has_alternated && own.len() > 1 && own.len() == other.len();
            let interval = if has_rounds { Ratio::of(&own, &other).interval_cell() } else { "-".to_owned() };
            let own = geometric_mean(&own);
            let other = geometric_mean(&other);
            table.row([name, number(own), number(other), ratio(own, other), interval]);
        }
        for note in self.notes {
            table.note(note);
        }
        table
    }
}
