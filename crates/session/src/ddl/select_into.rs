//! SELECT INTO, which is another spelling of CREATE TABLE AS.
//!
//! Invariant: only the INTO of a statement's first SELECT is removed. The binder rejects any other.

use atoll_sql::syntax::tree::{
    CreateTable, Dml, ObjectKind, Query, QueryBody, SelectInto, Statement, TableQuery, TableSource,
};

/// Converts SELECT INTO to CREATE TABLE AS, also within EXPLAIN. Returns other statements unchanged.
pub(crate) fn desugar(statement: Statement) -> Statement {
    if let Statement::Explain { options, statement } = statement {
        return Statement::Explain { options, statement: Box::new(desugar(*statement)) };
    }
    let Statement::Dml(Dml::Query(mut query)) = statement else { return statement };
    let Some(SelectInto { table, persistence }) = take_into(&mut query) else {
        return Statement::Dml(Dml::Query(query));
    };
    Statement::CreateTable(Box::new(CreateTable {
        query: Some(TableQuery { columns: vec![], source: TableSource::Query(query), with_data: true }),
        ..CreateTable::new(ObjectKind::Table, table, persistence)
    }))
}

fn take_into(mut query: &mut Query) -> Option<SelectInto> {
    loop {
        match &mut query.body {
            QueryBody::Select(select) => return select.into.take(),
            QueryBody::SetOperation { left, .. } => query = left,
            QueryBody::Values(_) => return None,
        }
    }
}
