//! `pg_statistic_ext` and `pg_event_trigger`.

use super::declare::{declare, list, nonempty};
use super::rules::firing_letter;
use super::table::Declaration;
use crate::system::print::commas;
use crate::system::{auxiliaries, definitions, extended_statistics};

pub(super) fn statistics() -> Declaration {
    declare! { pg_statistic_ext(cx)
        for (object, own) in auxiliaries::all(cx.reader).filter_map(|object| Some((object, object.statistics()?))) =>
        oid: oid = object.id.0, stxrelid: oid = own.table.0, stxname: name = &object.name,
        stxnamespace: oid = object.schema.map(|schema| schema.0), stxowner: oid = cx.owner(object.id),
        stxstattarget: int4 = own.target,
        stxkeys: int2vector = cx.catalog.tables().get(&own.table).map(|it| definitions::attnums(it, &own.columns)),
        stxkind: _char = list(own.kinds.chars()),
        stxexprs: pg_node_tree = nonempty(extended_statistics::expressions(cx.reader, object)).map(commas),
    }
}

pub(super) fn event_triggers() -> Declaration {
    declare! { pg_event_trigger(cx)
        for (object, own) in auxiliaries::all(cx.reader).filter_map(|object| Some((object, object.event_trigger()?))) =>
        oid: oid = object.id.0, evtname: name = &object.name, evtevent: name = own.event.name(),
        evtowner: oid = cx.owner(object.id), evtfoid: oid = own.function.0, evtenabled: char = firing_letter(own.firing),
        evttags: _text = nonempty(&own.tags),
    }
}
