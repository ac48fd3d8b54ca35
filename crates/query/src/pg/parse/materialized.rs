//! The productions about materialized views, but for CREATE, which is that of tables.

use super::grammar::{Parsed, eat, expect, name, options, refused, skip};
use super::statement::Statement;
use datafusion::sql::sqlparser::parser::Parser;

/// `REFRESH MATERIALIZED VIEW [CONCURRENTLY] name [WITH [NO] DATA]`: nobody has to wait for it either way.
pub(super) fn refresh(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    expect(p, "MATERIALIZED")?;
    expect(p, "VIEW")?;
    eat(p, "CONCURRENTLY");
    let name = name(p)?;
    let with_data = !(eat(p, "WITH") && {
        let without = eat(p, "NO");
        expect(p, "DATA")?;
        without
    });
    Ok(Statement::Refresh { name, with_data })
}

/// `ALTER MATERIALIZED VIEW name SET (refresh = …)`
pub(super) fn alter(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    expect(p, "VIEW")?;
    let name = name(p)?;
    if !eat(p, "SET") {
        return refused("ALTER MATERIALIZED VIEW changes the option refresh and the owner alone");
    }
    Ok(Statement::AlterMaterialized { name, options: options(p)? })
}

/// `SHOW CREATE MATERIALIZED VIEW name`
pub(super) fn show(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 3);
    expect(p, "VIEW")?;
    super::topics::definition_in("materialized_views", &name(p)?)
}
