//! The settings and times of a statement, for its functions on other nodes.
//!
//! Invariant: the functions that read further state of the session are never encoded.

use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::lower::function::SharedEnvironment;
use atoll_model::Result;
use atoll_model::datetime::XmlInput;
use atoll_sql::types::{DateStyle, IntervalStyle, Settings, TimeZone, TimestampTz};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
pub(super) struct WireEnvironment {
    zone: String,
    date_style: String,
    interval_style: String,
    extra_float_digits: i32,
    escape_bytea: bool,
    stored_form: bool,
    transaction_time: i64,
    statement_time: i64,
}

impl WireEnvironment {
    /// Returns `None` if `xmloption` is `document`, which the encoding cannot express.
    pub fn new(settings: &Settings, statement_time: TimestampTz) -> Option<Self> {
        (settings.xml_input != XmlInput::Document).then(|| WireEnvironment {
            zone: settings.zone.name().to_owned(),
            date_style: settings.date_style.to_string(),
            interval_style: settings.interval_style.to_string(),
            extra_float_digits: settings.extra_float_digits,
            escape_bytea: settings.escape_bytea,
            stored_form: settings.stored_form,
            transaction_time: settings.now.micros(),
            statement_time: statement_time.micros(),
        })
    }

    fn settings(&self) -> Result<Settings> {
        Ok(Settings {
            zone: TimeZone::parse_setting(&self.zone)?,
            date_style: DateStyle::parse_setting(&self.date_style, DateStyle::default())?,
            interval_style: IntervalStyle::parse_setting(&self.interval_style)?,
            extra_float_digits: self.extra_float_digits,
            escape_bytea: self.escape_bytea,
            stored_form: self.stored_form,
            now: TimestampTz::from_micros(self.transaction_time)?,
            ..Settings::default()
        })
    }

    pub(super) fn decode(&self, interrupt: &Interrupt) -> Result<SharedEnvironment> {
        let settings = self.settings()?;
        let statement_time = TimestampTz::from_micros(self.statement_time)?;
        Ok(Arc::new(DetachedEnvironment::for_task(settings, statement_time, interrupt.clone())))
    }
}
