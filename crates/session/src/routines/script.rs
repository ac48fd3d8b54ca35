//! Runs the script of an extension like the body of a routine.
//!
//! Invariant: each statement is bound when it is reached, so it sees the objects that the earlier ones have created.

use super::frame::Frame;
use super::statements::{self, Names, Source};
use crate::statement::routines::PlanSlot;
use crate::statement::{Script, StatementContext};
use atoll_model::Result;
use atoll_sql::algebra::RowIds;

pub(super) async fn run(cx: &StatementContext, script: &Script) -> Result<()> {
    let frame = Frame::new(cx, None)?;
    let nesting = frame.run.nesting.clone();
    let scope = nesting.routine_scope();
    let result = run_statements(frame, script).await;
    scope.finish(result).await
}

async fn run_statements(mut frame: Frame<'_>, script: &Script) -> Result<()> {
    for parsed in &script.statements {
        frame.check_interrupt().await?;
        let slot = PlanSlot::default();
        let source = Source {
            statement: &parsed.statement,
            // The positions in the tree refer to the whole text.
            text: &script.text,
            part: None,
            slot: &slot,
            names: Names::Numbers,
            values: &[],
            collations: &[],
            row_ids: RowIds::None,
        };
        statements::run(&mut frame, &source, None).await.map_err(|error| script.locate(error, parsed.span.start))?;
    }
    Ok(())
}
