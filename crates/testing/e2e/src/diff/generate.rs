//! Generates a whole program from a seed.

use super::schema::Schema;
use super::statement::Statement;
use super::{Program, names, query, write};
use crate::rng::Rng;

impl Program {
    /// Generates a program that tests name resolution.
    pub fn name_resolution(seed: u64) -> Self {
        names::program(seed)
    }

    /// Generates a general program with columns of all types.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let schema = Schema::random(&mut rng);
        let mut statements = schema.create(&mut rng);
        for table in 0..schema.tables.len() {
            // Insert rows one at a time where they can be rejected, because one bad row fails the whole statement.
            let (insert_count, rows) =
                if schema.tables[table].needs_parent { (20, 1) } else { (rng.between(1, 3), 12) };
            for _ in 0..insert_count {
                statements.push(write::insert(&mut rng, &schema, table, rows));
            }
        }
        let mut in_transaction = false;
        for _ in 0..40 {
            match rng.below(100) {
                0..=59 => statements.push(query::query(&mut rng, &schema)),
                60..=89 => statements.push(write::write(&mut rng, &schema)),
                _ => statements.extend(write::transaction_control(&mut rng, &mut in_transaction)),
            }
        }
        if in_transaction {
            statements.push(Statement::from_sql("COMMIT"));
        }
        // The final table contents must match too.
        statements.extend(schema.tables.iter().map(|t| Statement::from_sql(format!("SELECT * FROM {}", t.name))));
        Program { statements, is_reducible: false }
    }
}
