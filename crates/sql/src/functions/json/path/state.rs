//! The state of one evaluation of a JSON path.

use super::object_ids::ObjectIds;
use crate::functions::Environment;
use crate::functions::pattern::regex::{Flags, Regex};
use crate::types::json::Kind;
use crate::types::json::path::tree::{Pattern, Tree};
use crate::types::{Datum, Jsonb, Numeric};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::sync::Arc;

/// The number of steps between checks for an interrupt.
const INTERRUPT_INTERVAL: u64 = 64;

/// A date, a time or a timestamp.
#[derive(Clone)]
pub(super) struct Datetime {
    pub(super) value: Datum,
    /// The zone offset in the input, in seconds. A timestamp is displayed with it, not in the session's time zone.
    pub(super) offset: Option<i32>,
}

/// An element of a sequence.
#[derive(Clone)]
pub(super) enum Item {
    Json(Jsonb),
    /// A result of `.datetime()` or a related method.
    Datetime(Datetime),
}

impl Item {
    pub(super) fn number(value: Numeric) -> Item {
        Item::Json(Jsonb::Number(value))
    }

    pub(super) fn as_number(&self) -> Option<&Numeric> {
        if let Item::Json(Jsonb::Number(value)) = self { Some(value) } else { None }
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        if let Item::Json(value) = self { value.as_str() } else { None }
    }

    pub(super) fn as_array(&self) -> Option<&[Jsonb]> {
        if let Item::Json(array @ Jsonb::Array(_)) = self { Some(array.as_elements()) } else { None }
    }

    pub(super) fn as_object(&self) -> Option<&Jsonb> {
        if let Item::Json(object @ Jsonb::Object(_)) = self { Some(object) } else { None }
    }
}

/// The reason why evaluation ends early.
pub(super) enum Stop {
    /// An item was found, and the caller needs no more.
    Found,
    /// An error that depends on the data. Predicates and silent mode suppress it.
    Failed(Error),
    /// An error that is never suppressed.
    Aborted(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Stop::Aborted(error)
    }
}

/// The result of a part of the evaluation.
pub(super) type Flow<T = ()> = Result<T, Stop>;

/// Returns an error that can be suppressed.
pub(super) fn failure(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Stop {
    Stop::Failed(Error::new(kind, message))
}

/// Returns `None` instead of an error that can be suppressed, if `silent` is true.
pub(super) fn suppress<T>(flow: Flow<T>, silent: bool) -> Result<Option<T>> {
    match flow {
        Ok(value) => Ok(Some(value)),
        Err(Stop::Aborted(error)) => Err(error),
        Err(Stop::Failed(error)) if !silent => Err(error),
        Err(_) => Ok(None),
    }
}

/// Receives the items of a sequence.
pub(super) struct Sink {
    pub(super) items: Vec<Item>,
    /// True if the first item ends the evaluation.
    pub(super) stops_at_first: bool,
    size: usize,
}

impl Sink {
    pub(super) fn new(stops_at_first: bool) -> Sink {
        Sink { items: Vec::new(), stops_at_first, size: 0 }
    }

    pub(super) fn push(&mut self, item: Item) -> Flow {
        if self.stops_at_first {
            return Err(Stop::Found);
        }
        // A number may have been computed. Other large values are shared with the input.
        self.size += size_of::<Item>() + if let Item::Json(n @ Jsonb::Number(_)) = &item { n.text_size() } else { 0 };
        check_value_size(self.size)?;
        self.items.push(item);
        Ok(())
    }
}

/// The state that all parts of a path share.
pub(super) struct Context<'a> {
    pub(super) tree: &'a Tree,
    pub(super) root: Item,
    variables: Option<Jsonb>,
    /// The compiled [`Tree::patterns`].
    pub(super) regexes: Vec<Arc<Regex>>,
    /// True if comparisons and conversions may depend on the session's time zone.
    pub(super) use_zone: bool,
    pub(super) environment: &'a dyn Environment,
    pub(super) object_ids: RefCell<ObjectIds>,
    steps: Cell<u64>,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        tree: &'a Tree,
        root: &Jsonb,
        variables: Option<&Jsonb>,
        use_zone: bool,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        let regexes = tree.patterns.iter().map(compile).collect::<Result<Vec<_>>>()?;
        if variables.is_some_and(|variables| variables.kind() != Kind::Object) {
            return Err(Error::invalid_value("\"vars\" argument is not an object")
                .detail("Jsonpath parameters should be encoded as key-value pairs of \"vars\" object."));
        }
        let mut ids = ObjectIds::default();
        let mut adopt = |value: &Jsonb| if tree.uses_keyvalue { ids.add_base(value) } else { Ok(value.clone()) };
        let root = Item::Json(adopt(root)?);
        let variables = variables.map(adopt).transpose()?;
        let object_ids = RefCell::new(ids);
        let steps = Cell::new(0);
        Ok(Context { tree, root, variables, regexes, use_zone, environment, object_ids, steps })
    }

    /// Returns the value of `$name`. The operators, which take no variables, treat it as null.
    pub(super) fn variable(&self, name: &str) -> Result<Jsonb> {
        let Some(variables) = &self.variables else { return Ok(Jsonb::Null) };
        let missing = || Error::new(ErrorKind::UndefinedObject, format!("could not find jsonpath variable \"{name}\""));
        variables.field(name).cloned().ok_or_else(missing)
    }

    /// Counts one unit of work, and regularly checks for an interrupt.
    pub(super) fn count_step(&self) -> Result<()> {
        self.steps.set(self.steps.get() + 1);
        if self.steps.get().is_multiple_of(INTERRUPT_INTERVAL) { self.environment.check_interrupt() } else { Ok(()) }
    }
}

fn compile(pattern: &Pattern) -> Result<Arc<Regex>> {
    let has = |flag: char| pattern.flags.contains(flag);
    let literal = has('q');
    let flags = Flags {
        ignore_case: has('i'),
        dot_excludes_newline: !literal && !has('s'),
        multiline: !literal && has('m'),
        literal,
        ..Flags::default()
    };
    Regex::cached(&pattern.text, flags)
}

/// The state that a part of a path passes on to its operands and to the following steps.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) context: &'a Context<'a>,
    /// The value of `@`.
    pub(super) current: &'a Item,
    /// The value of `last`.
    pub(super) last_index: i64,
    /// True if a step that does not fit its item yields nothing instead of an error: in lax mode, and after `.**`.
    pub(super) tolerant: bool,
    /// True if a [`Stop::Failed`] is going to be suppressed.
    pub(super) silent: bool,
}

impl<'a> Scope<'a> {
    pub(super) fn new(context: &'a Context<'a>, silent: bool) -> Self {
        Scope { context, current: &context.root, last_index: -1, tolerant: context.tree.lax, silent }
    }

    pub(super) fn is_lax(self) -> bool {
        self.context.tree.lax
    }

    /// Reports that a step does not fit the structure of its item, unless such errors are ignored.
    pub(super) fn mismatch(self, kind: ErrorKind, message: &'static str) -> Flow {
        if self.tolerant { Ok(()) } else { Err(failure(kind, message)) }
    }
}
