//! The settings of `pg_cron`. Its scheduler reads them from the defaults of the extension's database.

use atoll_model::{Error, ErrorKind};

pub(crate) const SUPERUSER_JOBS: &str = "cron.enable_superuser_jobs";
pub(crate) const LAUNCH_JOBS: &str = "cron.launch_active_jobs";
pub(crate) const LOG_RUN: &str = "cron.log_run";
pub(crate) const MAX_RUN_DETAILS: &str = "cron.max_run_details";
pub(crate) const MAX_RUNNING_JOBS: &str = "cron.max_running_jobs";
pub(crate) const TIME_ZONE: &str = "cron.timezone";

pub(super) fn is_cron_setting(name: &str) -> bool {
    let names = [SUPERUSER_JOBS, LAUNCH_JOBS, LOG_RUN, MAX_RUN_DETAILS, MAX_RUNNING_JOBS, TIME_ZONE];
    names.iter().any(|own| own.eq_ignore_ascii_case(name))
}

/// Returns the error for SET, which would not affect the scheduler.
pub(super) fn not_settable(name: &str) -> Error {
    Error::new(ErrorKind::CantChangeParameter, format!("parameter \"{name}\" cannot be changed in a session"))
        .hint("Use ALTER DATABASE ... SET for the database that has the extension.")
}
