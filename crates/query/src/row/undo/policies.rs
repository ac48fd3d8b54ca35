//! Applies row-level security to rows that no scan has returned.

use super::caller::Caller;
use crate::row::authorized::{Principal, authorize};
use crate::row::bound::plan::{BindOptions, RowPlan};
use crate::row::execution::query::query_rows;
use crate::row::tables::stored_table::StoredTable;
use atoll_model::{Error, ErrorKind, PolicyCommand, Result, Row, Table};
use atoll_sql::algebra::ExprKind;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The policies that a row must pass for the caller to read it and to use it in one way.
pub(super) struct RowPolicy(Option<Test>);

struct Test {
    plan: Arc<RowPlan>,
    table: StoredTable,
    /// The indexes of the columns that the policies read.
    read: Vec<usize>,
}

impl RowPolicy {
    /// Binds the policies for SELECT, and those of `command` on existing rows or, if `is_new`, on written ones.
    pub(super) fn bind(caller: Caller<'_>, table: &Arc<Table>, command: PolicyCommand, is_new: bool) -> Result<Self> {
        let Caller { definitions, identity, role, .. } = caller;
        let latest = role.authorization();
        let applies = |catalog: &atoll_model::Catalog| catalog.security().is_row_security_active(table.id, role.role());
        if !applies(definitions.catalog()) && !applies(latest.current()) {
            return Ok(RowPolicy(None));
        }
        let unbound = || Error::internal(format!("table \"{}\" has no definition", table.name));
        let bound = definitions.relation(&table.name)?.ok_or_else(unbound)?;
        let mut uses = vec![(PolicyCommand::Select, false), (command, is_new)];
        uses.dedup();
        let options = BindOptions::default();
        let plan = RowPlan::new(definitions, identity, options, &|context, _| context.policy_test(&bound, &uses))?;
        let is_read =
            |index: &usize| plan.any_expr(|expr| matches!(expr.kind, ExprKind::Parameter(own) if own == *index));
        let read = (0..bound.columns.len()).filter(is_read).collect();
        Ok(RowPolicy(Some(Test { plan: Arc::new(plan), table: StoredTable::new(&bound, table, None), read })))
    }

    pub(super) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Returns true if a row passes. It does not if a policy needs a value that the log lacks.
    pub(super) async fn allows(&self, caller: Caller<'_>, row: &Row) -> Result<bool> {
        let Some(Test { plan, table, read }) = &self.0 else { return Ok(true) };
        let mut parameters = vec![Datum::Null; table.visible.len()];
        for index in read {
            let value = &row[table.visible[*index]];
            if value.is_unread() {
                return Ok(false);
            }
            parameters[*index] = table.datum(*index, value.clone())?;
        }
        let plan = authorize(plan, Principal::Role(caller.role))?;
        let rows = query_rows(plan, caller.cx, &parameters).await?;
        Ok(matches!(rows.first().map(Vec::as_slice), Some([Datum::Bool(true)])))
    }

    /// Fails unless a row passes. The error says nothing about the row.
    pub(super) async fn check(&self, caller: Caller<'_>, row: &Row) -> Result<()> {
        match &self.0 {
            Some(test) if !self.allows(caller, row).await? => {
                let name = &test.table.table.name;
                let message =
                    format!("undoing the transaction violates row-level security policy for table \"{name}\"");
                Err(Error::new(ErrorKind::InsufficientPrivilege, message))
            }
            _ => Ok(()),
        }
    }
}
