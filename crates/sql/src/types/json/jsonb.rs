//! The `jsonb` type: an immutable tree whose subtrees can be shared.
//!
//! An array or object that is read from canonical text keeps its [binary form](atoll_model::jsonb). A `Cursor`
//! searches that, and printing copies its text. Its items are built only when they are first dereferenced.
//!
//! Invariants:
//! - The keys of an object are distinct, and sorted by length and then bytewise.
//! - Numbers are finite.
//! - An array or object respects the limits on depth and size. A shared subtree counts each time it occurs.

use super::{Document, Escapes, INTACT, Kind, Node};
use super::{check_depth, decode_text, quoted_size};
use crate::stack::grow;
use crate::types::Numeric;
use atoll_model::jsonb::{Encoder, JsonbRef, compare_keys, corrupt};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::ops::Deref;
use std::sync::atomic::{self, AtomicU8};
use std::sync::{Arc, OnceLock};

/// The number of searches after which a value builds its items. They are shared, whereas each search copies its result.
const MAX_BINARY_SEARCHES: u8 = 16;
/// The maximum size of an item that keeps a copy of its binary form.
const MAX_COPIED_BYTES: usize = 1024;

/// A `jsonb` value.
#[derive(Clone, PartialEq)]
pub enum Jsonb {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// A finite number.
    Number(Numeric),
    /// A string.
    String(Arc<str>),
    /// An array. [`Jsonb::array`] creates one.
    Array(Arc<Container<Jsonb>>),
    /// An object. [`Jsonb::object`] creates one.
    Object(Arc<Container<Member>>),
}

/// A key of an object, with its value.
pub type Member = (Arc<str>, Jsonb);

/// The elements of an array or the members of an object. It dereferences to a slice.
#[derive(Debug)]
pub struct Container<T> {
    items: OnceLock<Box<[T]>>,
    source: Option<Source<T>>,
    /// The number of bytes in the text format.
    size: usize,
    /// The levels of arrays and objects, including this one.
    depth: usize,
}

type ReadItems<T> = fn(JsonbRef<'_>) -> Result<Box<[T]>>;

/// The binary form from which the items of a container can be built.
#[derive(Debug)]
struct Source<T> {
    binary: String,
    read: ReadItems<T>,
    searches: AtomicU8,
}

impl<T> Container<T> {
    /// Keeps a copy of the binary form if `is_lazy` is true, and otherwise reads the items at once.
    fn from_binary(value: JsonbRef<'_>, read: ReadItems<T>, is_lazy: bool) -> Result<Arc<Self>> {
        let items = if is_lazy { OnceLock::new() } else { OnceLock::from(read(value)?) };
        let source = is_lazy.then(|| {
            let mut binary = String::new();
            value.write(&mut binary);
            Source { binary, read, searches: AtomicU8::new(0) }
        });
        Ok(Arc::new(Container { items, source, size: value.text().len(), depth: value.depth() }))
    }

    fn binary(&self) -> Option<JsonbRef<'_>> {
        JsonbRef::read(&self.source.as_ref()?.binary).expect(INTACT)
    }

    /// Counts a search, and returns the binary form unless the items should be searched instead.
    fn binary_to_search(&self) -> Option<JsonbRef<'_>> {
        let searches = &self.source.as_ref()?.searches;
        let count = searches.load(atomic::Ordering::Relaxed);
        if count >= MAX_BINARY_SEARCHES || self.items.get().is_some() {
            return None;
        }
        // A lost update only delays the change to the items.
        searches.store(count + 1, atomic::Ordering::Relaxed);
        self.binary()
    }

    /// Collects `items`, and stops as soon as they exceed a limit. `measure` returns an item's size and depth.
    fn collect(items: impl Iterator<Item = Result<T>>, measure: fn(&T) -> (usize, usize)) -> Result<Arc<Self>> {
        let mut collected = Vec::new();
        let mut size = 0;
        let mut depth = 1;
        for item in items {
            let item = item?;
            let (item_size, item_depth) = measure(&item);
            // Each item comes with a comma and a space, and the first with the brackets instead.
            size += item_size + 2;
            depth = usize::max(depth, item_depth + 1);
            check_value_size(size)?;
            check_depth(depth)?;
            collected.push(item);
        }
        let items = OnceLock::from(collected.into_boxed_slice());
        Ok(Arc::new(Container { items, source: None, size: usize::max(size, 2), depth }))
    }
}

impl Container<Member> {
    /// Returns the position of the member with the given key.
    pub fn position(&self, key: &str) -> Option<usize> {
        self.binary_search_by(|member| compare_keys(&member.0, key)).ok()
    }
}

impl<T> Deref for Container<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.items.get_or_init(|| match (&self.source, self.binary()) {
            (Some(source), Some(binary)) => (source.read)(binary).expect(INTACT),
            _ => Box::default(),
        })
    }
}

impl<T: PartialEq> PartialEq for Container<T> {
    fn eq(&self, other: &Self) -> bool {
        self.size == other.size && grow(|| **self == **other)
    }
}

impl<T> Drop for Container<T> {
    fn drop(&mut self) {
        if self.depth > 1 {
            let items = self.items.take();
            grow(move || drop(items));
        }
    }
}

impl Jsonb {
    /// Creates an array.
    ///
    /// # Errors
    /// 54000 if it is too large, 54001 if it is nested too deeply.
    pub fn array(elements: impl IntoIterator<Item = Jsonb>) -> Result<Jsonb> {
        Jsonb::try_array(elements.into_iter().map(Ok))
    }

    /// Creates an array from elements that are computed on demand.
    ///
    /// # Errors
    /// The first error in `elements`, or those of [`Jsonb::array`].
    pub fn try_array(elements: impl Iterator<Item = Result<Jsonb>>) -> Result<Jsonb> {
        Container::collect(elements, |element: &Jsonb| (element.text_size(), element.depth())).map(Jsonb::Array)
    }

    /// Creates an object. Of several members with the same key, it keeps the last.
    ///
    /// # Errors
    /// 54000 if it is too large, 54001 if it is nested too deeply.
    pub fn object(mut members: Vec<Member>) -> Result<Jsonb> {
        // The sort is stable, and `dedup_by` keeps the first of each run.
        members.reverse();
        members.sort_by(|a, b| compare_keys(&a.0, &b.0));
        members.dedup_by(|a, b| a.0 == b.0);
        let measure = |(key, value): &Member| (quoted_size(key) + 2 + value.text_size(), value.depth());
        Container::collect(members.into_iter().map(Ok), measure).map(Jsonb::Object)
    }

    /// Parses the text format.
    ///
    /// # Errors
    /// 22P02 for malformed JSON, 22P05 for `\u0000`, 22003 for a number that is out of range, 54000 or 54001 if the
    /// value exceeds a limit.
    pub fn parse(text: &str) -> Result<Jsonb> {
        check_value_size(text.len())?;
        Encoder::default().encode(text).map_or_else(|| Jsonb::parse_tree(text), Jsonb::from_binary)
    }

    /// Like [`Jsonb::parse`], but always builds the whole tree.
    pub(crate) fn parse_tree(text: &str) -> Result<Jsonb> {
        let document = Document::parse(text, Escapes::Representable)?;
        from_node(document.root(), &mut 0)
    }

    pub(super) fn from_binary(value: JsonbRef<'_>) -> Result<Jsonb> {
        read_value(value, true)
    }

    /// Returns the text of an array or object that has kept it.
    pub(super) fn kept_text(&self) -> Option<&str> {
        match self {
            Jsonb::Array(elements) => elements.binary().map(JsonbRef::text),
            Jsonb::Object(members) => members.binary().map(JsonbRef::text),
            _ => None,
        }
    }

    /// Returns the binary form of an array or object, if the next search should use it.
    pub(super) fn binary_to_search(&self) -> Option<JsonbRef<'_>> {
        match self {
            Jsonb::Array(elements) => elements.binary_to_search(),
            Jsonb::Object(members) => members.binary_to_search(),
            _ => None,
        }
    }

    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03 for an unknown version, 22021 for invalid UTF-8, and those of [`Jsonb::parse`].
    pub fn decode(bytes: &[u8]) -> Result<Jsonb> {
        Jsonb::parse(decode_text(bytes, "jsonb")?)
    }

    /// Returns the value of a key, if this is an object.
    pub fn field(&self, key: &str) -> Option<&Jsonb> {
        let Jsonb::Object(members) = self else { return None };
        members.position(key).map(|position| &members[position].1)
    }

    /// Returns the elements of an array. Any other value counts as an array that contains only this value.
    pub(crate) fn as_elements(&self) -> &[Jsonb] {
        match self {
            Jsonb::Array(elements) => elements,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the members of an object. Any other value has none.
    pub(crate) fn members(&self) -> &[Member] {
        match self {
            Jsonb::Object(members) => members,
            _ => &[],
        }
    }

    /// Returns the contents of a string.
    pub(crate) fn as_str(&self) -> Option<&str> {
        match self {
            Jsonb::String(text) => Some(&**text),
            _ => None,
        }
    }

    /// Returns the kind of the value.
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Jsonb::Null => Kind::Null,
            Jsonb::Bool(_) => Kind::Bool,
            Jsonb::Number(_) => Kind::Number,
            Jsonb::String(_) => Kind::String,
            Jsonb::Array(_) => Kind::Array,
            Jsonb::Object(_) => Kind::Object,
        }
    }

    /// Returns the number of bytes in the text format. For an array or object, this takes constant time.
    pub fn text_size(&self) -> usize {
        match self {
            Jsonb::Null | Jsonb::Bool(true) => 4,
            Jsonb::Bool(false) => 5,
            Jsonb::Number(number) => number.text_size(),
            Jsonb::String(text) => quoted_size(text),
            Jsonb::Array(elements) => elements.size,
            Jsonb::Object(members) => members.size,
        }
    }

    /// Returns the number of levels of arrays and objects.
    pub fn depth(&self) -> usize {
        match self {
            Jsonb::Array(elements) => elements.depth,
            Jsonb::Object(members) => members.depth,
            _ => 0,
        }
    }
}

fn read_value(value: JsonbRef<'_>, is_lazy: bool) -> Result<Jsonb> {
    Ok(match Kind::of(value.text()) {
        Kind::Null => Jsonb::Null,
        Kind::Bool => Jsonb::Bool(value.text() == "true"),
        Kind::Number => Jsonb::Number(Numeric::parse(value.text()).map_err(|_| corrupt())?),
        Kind::String => Jsonb::String(Arc::from(value.unquoted()?)),
        Kind::Array => Jsonb::Array(Container::from_binary(value, read_elements, is_lazy)?),
        Kind::Object => Jsonb::Object(Container::from_binary(value, read_members, is_lazy)?),
    })
}

fn read_items<T>(container: JsonbRef<'_>, build: impl Fn(&str, Jsonb) -> T) -> Result<Box<[T]>> {
    let table = container.items()?;
    let mut items = Vec::with_capacity(table.count());
    for position in 0..table.count() {
        let value = table.value(position)?;
        items.push(build(table.key(position)?, read_value(value, value.text().len() <= MAX_COPIED_BYTES)?));
    }
    Ok(items.into_boxed_slice())
}

fn read_elements(array: JsonbRef<'_>) -> Result<Box<[Jsonb]>> {
    read_items(array, |_, element| element)
}

fn read_members(object: JsonbRef<'_>) -> Result<Box<[Member]>> {
    read_items(object, |key, value| (Arc::<str>::from(key), value))
}

/// Maximum total size of the numbers with an exponent in one value.
const MAX_EXPANDED_BYTES: usize = 32 << 20;

/// Converts a parsed value. `expanded` is the total size of the numbers with an exponent so far, which can far exceed
/// the size of the input.
fn from_node(node: Node<'_>, expanded: &mut usize) -> Result<Jsonb> {
    match node.kind() {
        Kind::Null => Ok(Jsonb::Null),
        Kind::Bool => Ok(Jsonb::Bool(node.text() == "true")),
        Kind::String => Ok(Jsonb::String(Arc::from(node.unquoted()?))),
        Kind::Number => {
            let number = Jsonb::Number(Numeric::parse(node.text())?);
            if node.text().contains(['e', 'E']) {
                *expanded += number.text_size();
                if *expanded > MAX_EXPANDED_BYTES {
                    let message = format!("numbers with an exponent expand to more than {MAX_EXPANDED_BYTES} digits");
                    return Err(Error::new(ErrorKind::ProgramLimit, message));
                }
            }
            Ok(number)
        }
        Kind::Array => grow(|| Jsonb::try_array(node.children().map(|child| from_node(child, expanded)))),
        Kind::Object => grow(|| {
            let mut members: Vec<Member> = Vec::new();
            for (key, value) in node.members() {
                members.push((Arc::from(key.unquoted()?), from_node(value, expanded)?));
            }
            Jsonb::object(members)
        }),
    }
}
