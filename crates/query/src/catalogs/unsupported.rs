//! The `pg_catalog` tables for features that Atoll does not have.
//!
//! Invariant: these tables are always empty. They exist so that the queries of clients bind.

use super::table::{Declaration, empty};

pub(super) fn tables() -> Vec<Declaration> {
    EMPTY_CATALOGS.iter().map(|(name, columns)| empty(name, columns)).collect()
}

const EMPTY_CATALOGS: &[(&str, &str)] = &[
    (
        "pg_publication",
        "oid:oid pubname:name pubowner:oid puballtables:bool pubinsert:bool pubupdate:bool pubdelete:bool \
         pubtruncate:bool pubviaroot:bool",
    ),
    ("pg_publication_rel", "oid:oid prpubid:oid prrelid:oid prqual:pg_node_tree prattrs:int2vector"),
    ("pg_publication_namespace", "oid:oid pnpubid:oid pnnspid:oid"),
    ("pg_publication_tables", "pubname:name schemaname:name tablename:name attnames:name[] rowfilter:text"),
    (
        "pg_subscription",
        "oid:oid subdbid:oid subskiplsn:text subname:name subowner:oid subenabled:bool subbinary:bool substream:bool \
         subtwophasestate:char subdisableonerr:bool subconninfo:text subslotname:name subsynccommit:text \
         subpublications:text[]",
    ),
    (
        "pg_statistic_ext",
        "oid:oid stxrelid:oid stxname:name stxnamespace:oid stxowner:oid stxstattarget:int4 stxkeys:int2vector \
         stxkind:char[] stxexprs:pg_node_tree",
    ),
    ("pg_foreign_table", "ftrelid:oid ftserver:oid ftoptions:text[]"),
    (
        "pg_foreign_server",
        "oid:oid srvname:name srvowner:oid srvfdw:oid srvtype:text srvversion:text srvacl:aclitem[] srvoptions:text[]",
    ),
    (
        "pg_foreign_data_wrapper",
        "oid:oid fdwname:name fdwowner:oid fdwhandler:oid fdwvalidator:oid fdwacl:aclitem[] fdwoptions:text[]",
    ),
    ("pg_shdepend", "dbid:oid classid:oid objid:oid objsubid:int4 refclassid:oid refobjid:oid deptype:char"),
    ("pg_init_privs", "objoid:oid classoid:oid objsubid:int4 privtype:char initprivs:aclitem[]"),
    ("pg_largeobject", "loid:oid pageno:int4 data:bytea"),
    (
        "pg_stats",
        "schemaname:name tablename:name attname:name inherited:bool null_frac:float4 avg_width:int4 n_distinct:float4 \
         most_common_vals:text[] most_common_freqs:float4[] histogram_bounds:text[] correlation:float4 \
         most_common_elems:text[] most_common_elem_freqs:float4[] elem_count_histogram:float4[]",
    ),
    ("pg_shseclabel", "objoid:oid classoid:oid provider:text label:text"),
    (
        "pg_seclabels",
        "objoid:oid classoid:oid objsubid:int4 objtype:text objnamespace:oid objname:text provider:text label:text",
    ),
    ("pg_seclabel", "objoid:oid classoid:oid objsubid:int4 provider:text label:text"),
    ("pg_event_trigger", "oid:oid evtname:name evtevent:name evtowner:oid evtfoid:oid evtenabled:char evttags:text[]"),
    ("pg_rules", "schemaname:name tablename:name rulename:name definition:text"),
    ("pg_prepared_xacts", "transaction:oid gid:text prepared:timestamptz owner:name database:name"),
    (
        "pg_replication_slots",
        "slot_name:name plugin:name slot_type:text datoid:oid database:name temporary:bool active:bool \
         active_pid:int4",
    ),
    ("pg_stat_replication", "pid:int4 usesysid:oid usename:name application_name:text client_addr:inet state:text"),
    (
        "pg_stat_ssl",
        "pid:int4 ssl:bool version:text cipher:text bits:int4 client_dn:text client_serial:text issuer_dn:text",
    ),
    ("pg_stat_gssapi", "pid:int4 gss_authenticated:bool principal:text encrypted:bool"),
    (
        "pg_ts_parser",
        "oid:oid prsname:name prsnamespace:oid prsstart:regproc prstoken:regproc prsend:regproc prsheadline:regproc \
         prslextype:regproc",
    ),
    ("pg_ts_template", "oid:oid tmplname:name tmplnamespace:oid tmplinit:regproc tmpllexize:regproc"),
    ("pg_ts_config_map", "mapcfg:oid maptokentype:int4 mapseqno:int4 mapdict:oid"),
    ("pg_opfamily", "oid:oid opfmethod:oid opfname:name opfnamespace:oid opfowner:oid"),
    (
        "pg_amop",
        "oid:oid amopfamily:oid amoplefttype:oid amoprighttype:oid amopstrategy:int2 amoppurpose:char amopopr:oid \
         amopmethod:oid amopsortfamily:oid",
    ),
    ("pg_amproc", "oid:oid amprocfamily:oid amproclefttype:oid amprocrighttype:oid amprocnum:int2 amproc:regproc"),
    (
        "pg_conversion",
        "oid:oid conname:name connamespace:oid conowner:oid conforencoding:int4 contoencoding:int4 conproc:regproc \
         condefault:bool",
    ),
    ("pg_user_mapping", "oid:oid umuser:oid umserver:oid umoptions:text[]"),
    ("pg_user_mappings", "umid:oid srvid:oid srvname:name umuser:oid usename:name umoptions:text[]"),
    ("pg_largeobject_metadata", "oid:oid lomowner:oid lomacl:aclitem[]"),
    ("pg_transform", "oid:oid trftype:oid trflang:oid trffromsql:regproc trftosql:regproc"),
    ("pg_parameter_acl", "oid:oid parname:text paracl:aclitem[]"),
    (
        "pg_stat_wal_receiver",
        "pid:int4 status:text receive_start_lsn:text receive_start_tli:int4 written_lsn:text flushed_lsn:text \
         received_tli:int4 last_msg_send_time:timestamptz last_msg_receipt_time:timestamptz latest_end_lsn:text \
         latest_end_time:timestamptz slot_name:text sender_host:text sender_port:int4 conninfo:text",
    ),
];
