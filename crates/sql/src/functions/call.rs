//! What a function receives when it is called.

use crate::catalog::TypeId;
use crate::types::{Datum, FromDatum, Settings, TimestampTz, Type};
use atoll_model::{Result, effort};

/// The state outside a statement that built-in functions can use.
pub trait Environment: Sync {
    /// Returns the session's settings and the start of the transaction.
    fn settings(&self) -> &Settings;
    /// Returns a configuration parameter that [`Settings`] lacks. `None` stands for its default.
    fn parameter(&self, _name: &str) -> Option<String> {
        None
    }
    /// Returns the user-defined objects of text search, if there is a session.
    fn search_objects(&self) -> Option<&dyn SearchObjects> {
        None
    }
    /// Returns the time at which the statement was received.
    fn statement_time(&self) -> TimestampTz;
    /// Returns the current time.
    fn clock_time(&self) -> TimestampTz;
    /// Returns the next output of the session's generator, which `random()` uses.
    fn random(&self) -> u64;
    /// Restarts the session's generator from `seed`.
    fn set_seed(&self, seed: u64);
    /// Fills `bytes` from a cryptographically secure generator.
    fn secure_random(&self, bytes: &mut [u8]);
    /// Checks whether the statement may continue. Loops whose duration is not linear in their input call this.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled or has timed out.
    fn check_interrupt(&self) -> Result<()>;
    /// Checks for an interrupt if the thread has just worked on huge numbers. A loop over values calls this for each.
    ///
    /// # Errors
    /// As for [`Environment::check_interrupt`].
    fn check_if_overdue(&self) -> Result<()> {
        if effort::take_unchecked_steps() >= effort::INTERRUPT_CHECK { self.check_interrupt() } else { Ok(()) }
    }
}

/// The user-defined configurations and dictionaries of text search.
pub trait SearchObjects {
    /// Returns the configuration with this name as a value of `regconfig`.
    fn configuration(&self, name: &str) -> Option<Datum>;
    /// Returns the definition of a configuration or dictionary.
    fn definition(&self, oid: u32) -> Option<String>;
}

/// One call of a function.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// The name of the function in SQL.
    pub name: &'static str,
    /// The arguments, with defaults filled in. A strict function receives no NULL.
    ///
    /// The arguments of a variadic parameter are passed as one array, unless the parameter's type is `"any"`.
    pub arguments: &'a [Datum],
    /// The actual type of each argument.
    pub argument_types: &'a [TypeId],
    /// The actual result type. For a function that returns `record`, it includes the expected fields.
    pub result_type: &'a Type,
    /// True if the last argument is an array marked VARIADIC for a parameter of type `"any"`.
    pub variadic: bool,
    /// The session.
    pub environment: &'a dyn Environment,
}

impl<'a> Call<'a> {
    /// Returns an argument as a Rust type. An argument beyond the last one is NULL.
    ///
    /// # Errors
    /// XX000 if the argument has another type.
    pub fn argument<T: FromDatum<'a>>(&self, index: usize) -> Result<T> {
        static NULL: Datum = Datum::Null;
        self.arguments.get(index).unwrap_or(&NULL).get()
    }

    /// Returns the values of a variadic `"any"` parameter that starts at `index`, or `None` for a NULL array that is
    /// marked VARIADIC.
    pub fn variadic_arguments(&self, index: usize) -> Option<&'a [Datum]> {
        match self.arguments.get(index) {
            Some(Datum::Array(array)) if self.variadic => Some(array.elements()),
            Some(_) if self.variadic => None,
            _ => Some(self.arguments.get(index..).unwrap_or_default()),
        }
    }

    /// Returns the session's settings.
    pub fn settings(&self) -> &'a Settings {
        self.environment.settings()
    }
}
