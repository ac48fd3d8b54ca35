//! PostgreSQL's keywords.
//!
//! Invariant: the list equals `pg_get_keywords()` of PostgreSQL 15. Atoll's own words are ordinary identifiers.

/// Where a keyword may be used as a name without quotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeywordCategory {
    /// Anywhere.
    Unreserved,
    /// Anywhere except as the name of a type or function.
    ColumnName,
    /// As the name of a type or function, and as a label.
    TypeOrFunctionName,
    /// Only as a label.
    Reserved,
}

macro_rules! keywords {
    ($($category:ident { $($name:ident $text:literal,)* })*) => {
        /// A keyword of PostgreSQL's grammar.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Keyword { $($(#[doc = $text] $name,)*)* }

        impl Keyword {
            /// All keywords, grouped by category.
            pub const ALL: &'static [Keyword] = &[$($(Keyword::$name,)*)*];

            /// Returns the keyword in lower case.
            pub const fn as_str(self) -> &'static str {
                match self { $($(Keyword::$name => $text,)*)* }
            }

            /// Returns where the keyword may be used as a name.
            pub const fn category(self) -> KeywordCategory {
                match self { $($(Keyword::$name)|* => KeywordCategory::$category,)* }
            }
        }
    };
}

keywords! {
    Reserved {
        All "all", Analyse "analyse", Analyze "analyze", And "and", Any "any", Array "array", As "as", Asc "asc",
        Asymmetric "asymmetric", Both "both", Case "case", Cast "cast", Check "check", Collate "collate",
        Column "column", Constraint "constraint", Create "create", CurrentCatalog "current_catalog",
        CurrentDate "current_date", CurrentRole "current_role", CurrentTime "current_time",
        CurrentTimestamp "current_timestamp", CurrentUser "current_user", Default "default", Deferrable "deferrable",
        Desc "desc", Distinct "distinct", Do "do", Else "else", End "end", Except "except", False "false",
        Fetch "fetch", For "for", Foreign "foreign", From "from", Grant "grant", Group "group", Having "having",
        In "in", Initially "initially", Intersect "intersect", Into "into", Lateral "lateral", Leading "leading",
        Limit "limit", Localtime "localtime", Localtimestamp "localtimestamp", Not "not", Null "null", Offset "offset",
        On "on", Only "only", Or "or", Order "order", Placing "placing", Primary "primary", References "references",
        Returning "returning", Select "select", SessionUser "session_user", Some "some", Symmetric "symmetric",
        Table "table", Then "then", To "to", Trailing "trailing", True "true", Union "union", Unique "unique",
        User "user", Using "using", Variadic "variadic", When "when", Where "where", Window "window", With "with",
    }
    TypeOrFunctionName {
        Authorization "authorization", Binary "binary", Collation "collation", Concurrently "concurrently",
        Cross "cross", CurrentSchema "current_schema", Freeze "freeze", Full "full", Ilike "ilike", Inner "inner",
        Is "is", Isnull "isnull", Join "join", Left "left", Like "like", Natural "natural", Notnull "notnull",
        Outer "outer", Overlaps "overlaps", Right "right", Similar "similar", Tablesample "tablesample",
        Verbose "verbose",
    }
    ColumnName {
        Between "between", Bigint "bigint", Bit "bit", Boolean "boolean", Char "char", Character "character",
        Coalesce "coalesce", Dec "dec", Decimal "decimal", Exists "exists", Extract "extract", Float "float",
        Greatest "greatest", Grouping "grouping", Inout "inout", Int "int", Integer "integer", Interval "interval",
        Least "least", National "national", Nchar "nchar", None "none", Normalize "normalize", Nullif "nullif",
        Numeric "numeric", Out "out", Overlay "overlay", Position "position", Precision "precision", Real "real",
        Row "row", Setof "setof", Smallint "smallint", Substring "substring", Time "time", Timestamp "timestamp",
        Treat "treat", Trim "trim", Values "values", Varchar "varchar", Xmlattributes "xmlattributes",
        Xmlconcat "xmlconcat", Xmlelement "xmlelement", Xmlexists "xmlexists", Xmlforest "xmlforest",
        Xmlnamespaces "xmlnamespaces", Xmlparse "xmlparse", Xmlpi "xmlpi", Xmlroot "xmlroot",
        Xmlserialize "xmlserialize", Xmltable "xmltable",
    }
    Unreserved {
        Abort "abort", Absolute "absolute", Access "access", Action "action", Add "add", Admin "admin", After "after",
        Aggregate "aggregate", Also "also", Alter "alter", Always "always", Asensitive "asensitive",
        Assertion "assertion", Assignment "assignment", At "at", Atomic "atomic", Attach "attach",
        Attribute "attribute", Backward "backward", Before "before", Begin "begin", Breadth "breadth", By "by",
        Cache "cache", Call "call", Called "called", Cascade "cascade", Cascaded "cascaded", Catalog "catalog",
        Chain "chain", Characteristics "characteristics", Checkpoint "checkpoint", Class "class", Close "close",
        Cluster "cluster", Columns "columns", Comment "comment", Comments "comments", Commit "commit",
        Committed "committed", Compression "compression", Configuration "configuration", Conflict "conflict",
        Connection "connection", Constraints "constraints", Content "content", Continue "continue",
        Conversion "conversion", Copy "copy", Cost "cost", Csv "csv", Cube "cube", Current "current", Cursor "cursor",
        Cycle "cycle", Data "data", Database "database", Day "day", Deallocate "deallocate", Declare "declare",
        Defaults "defaults", Deferred "deferred", Definer "definer", Delete "delete", Delimiter "delimiter",
        Delimiters "delimiters", Depends "depends", Depth "depth", Detach "detach", Dictionary "dictionary",
        Disable "disable", Discard "discard", Document "document", Domain "domain", Double "double", Drop "drop",
        Each "each", Enable "enable", Encoding "encoding", Encrypted "encrypted", Enum "enum", Escape "escape",
        Event "event", Exclude "exclude", Excluding "excluding", Exclusive "exclusive", Execute "execute",
        Explain "explain", Expression "expression", Extension "extension", External "external", Family "family",
        Filter "filter", Finalize "finalize", First "first", Following "following", Force "force", Forward "forward",
        Function "function", Functions "functions", Generated "generated", Global "global", Granted "granted",
        Groups "groups", Handler "handler", Header "header", Hold "hold", Hour "hour", Identity "identity", If "if",
        Immediate "immediate", Immutable "immutable", Implicit "implicit", Import "import", Include "include",
        Including "including", Increment "increment", Index "index", Indexes "indexes", Inherit "inherit",
        Inherits "inherits", Inline "inline", Input "input", Insensitive "insensitive", Insert "insert",
        Instead "instead", Invoker "invoker", Isolation "isolation", Key "key", Label "label", Language "language",
        Large "large", Last "last", Leakproof "leakproof", Level "level", Listen "listen", Load "load", Local "local",
        Location "location", Lock "lock", Locked "locked", Logged "logged", Mapping "mapping", Match "match",
        Matched "matched", Materialized "materialized", Maxvalue "maxvalue", Merge "merge", Method "method",
        Minute "minute", Minvalue "minvalue", Mode "mode", Month "month", Move "move", Name "name", Names "names",
        New "new", Next "next", Nfc "nfc", Nfd "nfd", Nfkc "nfkc", Nfkd "nfkd", No "no", Normalized "normalized",
        Nothing "nothing", Notify "notify", Nowait "nowait", Nulls "nulls", Object "object", Of "of", Off "off",
        Oids "oids", Old "old", Operator "operator", Option "option", Options "options", Ordinality "ordinality",
        Others "others", Over "over", Overriding "overriding", Owned "owned", Owner "owner", Parallel "parallel",
        Parameter "parameter", Parser "parser", Partial "partial", Partition "partition", Passing "passing",
        Password "password", Plans "plans", Policy "policy", Preceding "preceding", Prepare "prepare",
        Prepared "prepared", Preserve "preserve", Prior "prior", Privileges "privileges", Procedural "procedural",
        Procedure "procedure", Procedures "procedures", Program "program", Publication "publication", Quote "quote",
        Range "range", Read "read", Reassign "reassign", Recheck "recheck", Recursive "recursive", Ref "ref",
        Referencing "referencing", Refresh "refresh", Reindex "reindex", Relative "relative", Release "release",
        Rename "rename", Repeatable "repeatable", Replace "replace", Replica "replica", Reset "reset",
        Restart "restart", Restrict "restrict", Return "return", Returns "returns", Revoke "revoke", Role "role",
        Rollback "rollback", Rollup "rollup", Routine "routine", Routines "routines", Rows "rows", Rule "rule",
        Savepoint "savepoint", Schema "schema", Schemas "schemas", Scroll "scroll", Search "search", Second "second",
        Security "security", Sequence "sequence", Sequences "sequences", Serializable "serializable", Server "server",
        Session "session", Set "set", Sets "sets", Share "share", Show "show", Simple "simple", Skip "skip",
        Snapshot "snapshot", Sql "sql", Stable "stable", Standalone "standalone", Start "start", Statement "statement",
        Statistics "statistics", Stdin "stdin", Stdout "stdout", Storage "storage", Stored "stored", Strict "strict",
        Strip "strip", Subscription "subscription", Support "support", Sysid "sysid", System "system", Tables "tables",
        Tablespace "tablespace", Temp "temp", Template "template", Temporary "temporary", Text "text", Ties "ties",
        Transaction "transaction", Transform "transform", Trigger "trigger", Truncate "truncate", Trusted "trusted",
        Type "type", Types "types", Uescape "uescape", Unbounded "unbounded", Uncommitted "uncommitted",
        Unencrypted "unencrypted", Unknown "unknown", Unlisten "unlisten", Unlogged "unlogged", Until "until",
        Update "update", Vacuum "vacuum", Valid "valid", Validate "validate", Validator "validator", Value "value",
        Varying "varying", Version "version", View "view", Views "views", Volatile "volatile", Whitespace "whitespace",
        Within "within", Without "without", Work "work", Wrapper "wrapper", Write "write", Xml "xml", Year "year",
        Yes "yes", Zone "zone",
    }
}

impl Keyword {
    /// Returns the keyword that `word` spells, ignoring ASCII case.
    pub fn lookup(word: &str) -> Option<Keyword> {
        let mut slot = first_slot(word);
        loop {
            let keyword = TABLE[slot]?;
            if keyword.as_str().eq_ignore_ascii_case(word) {
                return Some(keyword);
            }
            slot = (slot + 1) % SLOTS;
        }
    }

    /// Returns true if the keyword can name a result column without AS.
    pub fn is_bare_label(self) -> bool {
        !matches!(
            self,
            Self::Array
                | Self::As
                | Self::Char
                | Self::Character
                | Self::Create
                | Self::Day
                | Self::Except
                | Self::Fetch
                | Self::Filter
                | Self::For
                | Self::From
                | Self::Grant
                | Self::Group
                | Self::Having
                | Self::Hour
                | Self::Intersect
                | Self::Into
                | Self::Isnull
                | Self::Limit
                | Self::Minute
                | Self::Month
                | Self::Notnull
                | Self::Offset
                | Self::On
                | Self::Order
                | Self::Over
                | Self::Overlaps
                | Self::Precision
                | Self::Returning
                | Self::Second
                | Self::To
                | Self::Union
                | Self::Varying
                | Self::Where
                | Self::Window
                | Self::With
                | Self::Within
                | Self::Without
                | Self::Year
        )
    }
}

const SLOTS: usize = 4096;

/// A hash table with linear probing. Most slots are empty, so most identifiers need no comparison.
static TABLE: [Option<Keyword>; SLOTS] = {
    let mut table: [Option<Keyword>; SLOTS] = [None; SLOTS];
    let mut index = 0;
    while index < Keyword::ALL.len() {
        let mut slot = first_slot(Keyword::ALL[index].as_str());
        while table[slot].is_some() {
            slot = (slot + 1) % SLOTS;
        }
        table[slot] = Some(Keyword::ALL[index]);
        index += 1;
    }
    table
};

/// Hashes `word` without the bit that distinguishes upper from lower case.
const fn first_slot(word: &str) -> usize {
    let bytes = word.as_bytes();
    let mut hash = 0_usize;
    let mut index = 0;
    while index < bytes.len() {
        hash = hash.wrapping_mul(31).wrapping_add((bytes[index] | 0x20) as usize);
        index += 1;
    }
    hash % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_match_postgresql() {
        let rows: Vec<&str> = include_str!("../../data/keywords.tsv").lines().skip(1).collect();
        assert_eq!(rows.len(), Keyword::ALL.len());
        for row in rows {
            let word = row.split('\t').next().expect("a first column");
            let keyword = Keyword::lookup(&word.to_ascii_uppercase()).expect(word);
            let category = match keyword.category() {
                KeywordCategory::Unreserved => 'U',
                KeywordCategory::ColumnName => 'C',
                KeywordCategory::TypeOrFunctionName => 'T',
                KeywordCategory::Reserved => 'R',
            };
            let bare_label = if keyword.is_bare_label() { 't' } else { 'f' };
            assert_eq!(format!("{}\t{category}\t{bare_label}", keyword.as_str()), row);
        }
        assert_eq!(Keyword::lookup("fragment"), None);
        assert_eq!(Keyword::lookup(""), None);
    }
}
