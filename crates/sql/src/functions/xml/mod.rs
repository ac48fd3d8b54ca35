//! Concatenation of XML, and the mapping of rows to XML on which `query_to_xml` and its relatives are built.
//!
//! Invariant: names and values are escaped, except for values of type `xml`.

mod syntax;
mod tree;
mod xpath;

use super::binary::encode_base64;
use super::json::scalar_text;
use super::registry::{Registry, scalar_functions};
use super::string::build::append;
use super::{Accumulator, Call};
use crate::catalog::TypeId;
use crate::types::{Array, Datum, Field, Record, is_xml_content, is_xml_document};
use atoll_model::{Error, Result};
use tree::escape;

const INSTANCE_NAMESPACE: &str = " xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\"";
/// The number of bytes in a line of Base64.
const LINE_BYTES: usize = 54;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "xmltotext" (text: &str) => text;
        "xml_is_well_formed_document" (text: &str) => is_xml_document(text);
        "xml_is_well_formed_content" (text: &str) => is_xml_content(text);
        "xmlcomment" (text: &str) => comment(text)?;
        "xmlconcat2" () => concatenate(call)?;
        "xml_element" (name: &str, content: &str, namespace: &str) =>
            element(&escape_name(name)?, content, Some(namespace))?;
        "xpath" | "xpath(text,xml)" | "xpath_exists" | "xpath_exists(text,xml)" | "xmlexists" () => xpath::run(call)?;
        "xml_table" () => table(call)?;
        "xml_name" (name: &str) => escape_name(name)?;
        "xml_with_schema" (data: &str, schema: &str, is_forest: bool, namespace: &str) =>
            with_schema(data, schema, is_forest, namespace)?;
        "field_names" (row: &Record) => describe(row, TypeId::TEXT, |field| field.name.as_str().into());
        "field_types" (row: &Record) => describe(row, TypeId::OID, |field| Datum::Oid(field.ty.oid()));
    }
    registry.aggregate(&["xmlagg(xml)"], || Box::new(Concatenation::default()));
}

/// Values of type `xml` whose declarations have been merged into one.
#[derive(Default)]
struct Concatenation {
    /// `None` before the first value.
    declaration: Option<String>,
    content: String,
}

impl Accumulator for Concatenation {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        for value in call.arguments.iter().filter(|value| !value.is_null()) {
            let text: &str = value.get()?;
            let rest = text.strip_prefix("<?xml").filter(|rest| rest.starts_with(char::is_whitespace));
            let (own, content) = text.split_at(rest.and_then(|_| text.find("?>")).map_or(0, |end| end + "?>".len()));
            self.declaration = Some(match &self.declaration {
                Some(earlier) => merge_declarations(earlier, own),
                None => own.to_owned(),
            });
            append(&mut self.content, content)?;
        }
        Ok(())
    }

    fn finish(&self, _call: &Call<'_>) -> Result<Datum> {
        Ok(self.declaration.as_ref().map(|declaration| format!("{declaration}{}", self.content)).into())
    }
}

fn comment(text: &str) -> Result<String> {
    if text.contains("--") || text.ends_with('-') {
        return Err(Error::with_sqlstate("2200S", "invalid XML comment"));
    }
    let mut out = String::new();
    ["<!--", text, "-->"].into_iter().try_for_each(|part| append(&mut out, part))?;
    Ok(out)
}

fn concatenate(call: &Call<'_>) -> Result<Datum> {
    let mut all = Concatenation::default();
    all.add(call)?;
    all.finish(call)
}

fn attribute<'a>(declaration: &'a str, name: &str) -> Option<&'a str> {
    declaration.split_once(name)?.1.split(['"', '\'']).nth(1)
}

fn merge_declarations(a: &str, b: &str) -> String {
    let version = attribute(a, "version").filter(|own| attribute(b, "version") == Some(*own)).unwrap_or("1.0");
    let standalone = match attribute(a, "standalone").zip(attribute(b, "standalone")) {
        Some(("yes", "yes")) => " standalone=\"yes\"",
        Some(_) => " standalone=\"no\"",
        None if version == "1.0" => return String::new(),
        None => "",
    };
    format!("<?xml version=\"{version}\"{standalone}?>")
}

/// Only an outermost element has a `namespace`, which may be empty.
fn element(name: &str, content: &str, namespace: Option<&str>) -> Result<String> {
    let mut out = match namespace {
        None => format!("<{name}>\n"),
        Some("") => format!("<{name}{INSTANCE_NAMESPACE}>\n"),
        Some(own) => format!("<{name}{INSTANCE_NAMESPACE} xmlns=\"{}\">\n", escape(own)?.replace('"', "&quot;")),
    };
    [content, "</", name, ">\n"].into_iter().try_for_each(|part| append(&mut out, part))?;
    Ok(out)
}

/// Puts a schema before a forest, or into the root element of other data.
fn with_schema(data: &str, schema: &str, is_forest: bool, namespace: &str) -> Result<String> {
    let location = match namespace {
        "" => " xsi:noNamespaceSchemaLocation=\"#\">\n\n".to_owned(),
        own => format!(" xsi:schemaLocation=\"{} #\">\n\n", escape(own)?.replace('"', "&quot;")),
    };
    let parts = match data.split_once('>').filter(|_| !is_forest) {
        Some((tag, content)) => vec![tag, location.as_str(), schema, content],
        None => vec![schema, "\n\n", data],
    };
    let mut out = String::new();
    parts.into_iter().try_for_each(|part| append(&mut out, part))?;
    Ok(out)
}

/// Returns a property of each field of a row.
fn describe(row: &Record, ty: TypeId, property: fn(&Field) -> Datum) -> Array {
    Array::from_elements(ty, row.row_type().fields.iter().map(property).collect())
}

/// The arguments are the rows, the table's name if any, and the last three arguments of `query_to_xml`.
fn table(call: &Call<'_>) -> Result<String> {
    let rows = call.argument::<Option<&Array>>(0)?.map(Array::elements).unwrap_or_default();
    let name = call.argument::<Option<&str>>(1)?.map(escape_name).transpose()?;
    let flag = |index: usize| matches!(call.arguments.get(index), Some(Datum::Bool(true)));
    let shows_nulls = flag(2);
    let is_forest = flag(3);
    let namespace = call.argument::<Option<&str>>(4)?;
    let row_name = name.as_deref().filter(|_| is_forest).unwrap_or("row");
    let mut out = String::from(if is_forest { "" } else { "\n" });
    for row in rows {
        append(&mut out, &element(row_name, &fields(call, row, shows_nulls)?, namespace.filter(|_| is_forest))?)?;
        append(&mut out, "\n")?;
    }
    if is_forest { Ok(out) } else { element(name.as_deref().unwrap_or("table"), &out, namespace) }
}

fn fields(call: &Call<'_>, row: &Datum, shows_nulls: bool) -> Result<String> {
    let Datum::Record(record) = row else { return Err(Error::with_sqlstate("42804", "a row must be a record")) };
    let mut out = String::new();
    for (field, value) in record.row_type().fields.iter().zip(record.values()) {
        let name = escape_name(&field.name)?;
        if !value.is_null() {
            append(&mut out, &format!("  <{name}>{}</{name}>\n", map_value(call, value, field.ty.base().id)?))?;
        } else if shows_nulls {
            append(&mut out, &format!("  <{name} xsi:nil=\"true\"/>\n"))?;
        }
    }
    Ok(out)
}

fn map_value(call: &Call<'_>, value: &Datum, ty: TypeId) -> Result<String> {
    let mut out = String::new();
    match value {
        Datum::Array(array) => {
            for item in array.elements().iter().filter(|item| !item.is_null()) {
                append(&mut out, &format!("<element>{}</element>", map_value(call, item, array.element_type())?))?;
            }
        }
        Datum::Bytea(bytes) => {
            for line in bytes.chunks(LINE_BYTES) {
                let mut encoded = String::new();
                encode_base64(line, &mut encoded)?;
                let separator = if out.is_empty() { "" } else { "\r\n" };
                append(&mut out, &format!("{separator}{encoded}"))?;
            }
        }
        Datum::Bool(_) | Datum::Date(_) | Datum::Timestamp(_) | Datum::TimestampTz(_) => {
            out = scalar_text(value, call.settings());
            if out.ends_with("infinity") {
                let kind = if ty == TypeId::DATE { "date" } else { "timestamp" };
                return Err(Error::with_sqlstate("22008", format!("{kind} out of range"))
                    .detail(format!("XML does not support infinite {kind} values.")));
            }
        }
        _ if ty == TypeId::XML => return value.try_to_text(call.settings()),
        _ => return escape(&value.try_to_text(call.settings())?),
    }
    Ok(out)
}

/// Maps an identifier to a name of XML, as SQL/XML specifies.
fn escape_name(name: &str) -> Result<String> {
    let is_reserved = name.get(..3).is_some_and(|start| start.eq_ignore_ascii_case("xml"));
    let mut out = String::new();
    for (offset, character) in name.char_indices() {
        let is_kept = match character {
            '_' => !name[offset..].starts_with("_x"),
            '0'..='9' | '.' | '-' | '·' => offset > 0,
            'a'..='z' | 'A'..='Z' => offset > 0 || !is_reserved,
            '\0'..='¿' | '×' | '÷' => false,
            'À'..='ı' | 'А'..='я' | 'ぁ'..='ゔ' | 'ァ'..='ヺ' | '一'..='龥' | '가'..='힣' => true,
            // XML's table of letters matches no property of Unicode.
            _ => return Err(Error::unsupported(format!("character \"{character}\" is not supported in an XML name"))),
        };
        let part = if is_kept { character.to_string() } else { format!("_x{:04X}_", u32::from(character)) };
        append(&mut out, &part)?;
    }
    Ok(out)
}
