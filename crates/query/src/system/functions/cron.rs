//! The parts of `pg_cron`'s functions that its script cannot express in SQL.

use super::context::{Call, CallContext, Code};
use crate::cron::{self, Schedule};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::types::Datum;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "calling_role" => calling_role,
        "check_cron_schedule" => check_schedule,
        "check_cron_database" => check_database,
        _ => return None,
    };
    Some(code)
}

fn calling_role(cx: &CallContext<'_>, _: &Call<'_>) -> Result<Datum> {
    Ok(cx.session.calling_role().as_deref().into())
}

fn check_schedule(_: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    Schedule::parse(call.argument::<&str>(0)?).map(|_| Datum::Void)
}

/// Fails unless the jobs of the current database run.
fn check_database(cx: &CallContext<'_>, _: &Call<'_>) -> Result<Datum> {
    match cron::installation(cx.catalog) {
        Some((_, database)) if database != cx.identity.database => {
            let name = cx.catalog.databases().name_of(database);
            Err(Error::new(ErrorKind::NotInPrerequisiteState, "extension \"pg_cron\" can be used in only one database")
                .detail(format!("It is installed in database \"{name}\"."))
                .hint("Call cron.schedule_in_database there."))
        }
        _ => Ok(Datum::Void),
    }
}
