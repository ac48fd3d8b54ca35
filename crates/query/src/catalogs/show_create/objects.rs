//! The statements that create types, collations and routines.

use crate::catalogs::operators::support_oid;
use crate::catalogs::table::Context;
use crate::catalogs::types::domain_default;
use crate::system::addresses::domain_checks;
use crate::system::print::{self, clause, commas, when};
use crate::system::{lookup, signatures};
use atoll_model::{Collation, FinishModify, Routine, RoutineBody, TypeKind, UserType};
use atoll_sql::syntax::{build, quote_identifier};

pub(super) fn user_type(cx: &Context<'_>, ty: &UserType) -> Vec<String> {
    let reader = cx.reader;
    let name = cx.reader.qualified(&ty.name);
    let create = match &ty.kind {
        TypeKind::Enum(labels) => {
            format!("CREATE TYPE {name} AS ENUM ({})", commas(labels.iter().map(|label| build::string(&label.label))))
        }
        TypeKind::Domain(domain) => format!(
            "CREATE DOMAIN {name} AS {}{}{}",
            reader.declared_type(domain.base),
            clause(" DEFAULT ", domain_default(cx, ty.id, domain), ""),
            when(domain.not_null, " NOT NULL"),
        ),
        TypeKind::Composite(attributes) => {
            let fields = attributes
                .iter()
                .map(|own| format!("{} {}", quote_identifier(&own.name), reader.declared_type(own.ty)));
            format!("CREATE TYPE {name} AS ({})", commas(fields))
        }
        TypeKind::Range { subtype, multirange } => {
            // Bounds are compared bytewise, which a database with another default collation requires to be stated.
            let bound = reader.relations.resolve_type(*subtype);
            let has_strings = bound.is_some_and(|bound| bound.any(&|part| part.id.info().collatable));
            format!(
                "CREATE TYPE {name} AS RANGE (subtype = {}, multirange_type_name = {}{})",
                reader.plain_type(*subtype),
                reader.qualified(&ty.name.sibling(multirange)),
                when(has_strings, ", collation = \"C\""),
            )
        }
    };
    let checks = domain_checks(ty).iter().map(|check| {
        let definition = print::domain_check(reader, ty.id, check, true);
        format!("ALTER DOMAIN {name} ADD CONSTRAINT {} {definition}", quote_identifier(&check.name))
    });
    std::iter::once(create).chain(checks).collect()
}

pub(super) fn collation(cx: &Context<'_>, collation: &Collation) -> String {
    format!(
        "CREATE COLLATION {} (provider = {}, locale = {}, deterministic = {})",
        cx.reader.qualified(&collation.name),
        collation.provider().name(),
        build::string(&collation.locale),
        collation.deterministic,
    )
}

/// Returns the name and the parameters of an aggregate.
fn signature(cx: &Context<'_>, routine: &Routine) -> String {
    let star = when(routine.parameters.is_empty(), "*");
    format!("{}({star}{})", cx.reader.qualified(&routine.name), signatures::arguments(cx.reader, routine, false))
}

pub(super) fn routine(cx: &Context<'_>, routine: &Routine) -> String {
    if !routine.kind.is_callable() {
        return crate::catalogs::operators::definition(cx, routine);
    }
    if !matches!(routine.body, RoutineBody::Aggregate(_)) {
        return signatures::definition(cx.reader, routine).trim_end().to_owned();
    }
    let function = |function| lookup::function_name(cx.reader, support_oid(function));
    let modes = routine.aggregate_modes().zip(["", "m"]).map(|(own, prefix)| {
        let modify = match own.tuning.finish_modify {
            FinishModify::ReadOnly => "",
            FinishModify::Shareable => "shareable",
            FinishModify::ReadWrite => "read_write",
        };
        format!(
            "{prefix}stype = {}{}{}{}{}{}{}{}{}",
            cx.reader.plain_type(own.state),
            clause(&format!(", {prefix}sfunc = "), function(own.transition), ""),
            clause(", minvfunc = ", own.inverse.and_then(function), ""),
            clause(&format!(", {prefix}finalfunc = "), own.finish.and_then(function), ""),
            when(own.finish_extra, &format!(", {prefix}finalfunc_extra")),
            clause(&format!(", {prefix}initcond = "), own.initial.as_deref().map(build::string), ""),
            clause(", combinefunc = ", own.tuning.combine.and_then(function), ""),
            when(own.tuning.state_bytes != 0, &format!(", {prefix}sspace = {}", own.tuning.state_bytes)),
            when(!modify.is_empty(), &format!(", {prefix}finalfunc_modify = {modify}")),
        )
    });
    format!("CREATE AGGREGATE {} ({})", signature(cx, routine), commas(modes))
}
