//! `atoll.repositories`, `atoll.backups` and `atoll.backup_jobs`, whose rows the session provides.

use super::table::{Context, Declaration, RowGenerator};
use crate::access::BackupView;
use crate::datums;
use atoll_model::{Result, Row, SqlType};
use atoll_sql::types::Datum;
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        Declaration {
            name: "repositories",
            columns: "name:text location:text every:text keep:text log:bool last_backup_at:timestamptz \
                      next_backup_at:timestamptz last_error:text encrypted:bool",
            rows: RowGenerator::Fallible(|cx| rows(cx, BackupView::Repositories).boxed()),
        },
        Declaration {
            name: "backups",
            columns: "repository:text backup:text taken_at:timestamptz finished_at:timestamptz tables:int8 rows:int8 \
                      bytes:int8 written_bytes:int8 pause_ms:float8 cluster:text salvaged:bool \
                      restorable_until:timestamptz problem:text",
            rows: RowGenerator::Fallible(|cx| rows(cx, BackupView::Backups).boxed()),
        },
        Declaration {
            name: "backup_jobs",
            columns: "id:text kind:text repository:text state:text phase:text rows:int8 total_rows:int8 bytes:int8 \
                      started_at:timestamptz finished_at:timestamptz started_by:text error:text",
            rows: RowGenerator::Fallible(|cx| rows(cx, BackupView::Jobs).boxed()),
        },
    ]
}

async fn rows(cx: Context<'_>, view: BackupView) -> Result<Vec<Vec<Datum>>> {
    cx.session.backup_view(view).await?.into_iter().map(convert).collect()
}

fn convert(row: Row) -> Result<Vec<Datum>> {
    row.into_iter().map(|value| datums::from_stored(value, &SqlType::Text)).collect()
}
