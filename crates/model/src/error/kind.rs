//! The categories of errors, with their SQLSTATEs.
//!
//! Invariant: the code of a kind never changes, because nodes and programs exchange it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

macro_rules! kinds {
    ($($(#[doc = $doc:literal])* $name:ident = $state:literal, $code:literal;)*) => {
        /// The category of an error. Each has a stable code for programs and documentation, and an SQLSTATE for
        /// PostgreSQL clients.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum ErrorKind { $($(#[doc = $doc])* $name,)* }
        impl ErrorKind {
            /// All error kinds. Used to generate the table of error codes in the documentation.
            pub const ALL: &'static [ErrorKind] = &[$(ErrorKind::$name,)*];
            /// Returns the five-character SQLSTATE (see appendix A of the PostgreSQL manual).
            pub fn sqlstate(self) -> &'static str { match self { $(ErrorKind::$name => $state,)* } }
            /// Returns the stable error code.
            pub fn code(self) -> &'static str { match self { $(ErrorKind::$name => $code,)* } }
            /// Returns the description that appears in the documentation.
            pub fn meaning(self) -> &'static str { match self { $(ErrorKind::$name => concat!($($doc),*).trim_ascii(),)* } }
        }
    };
}

kinds! {
    /// The statement has a syntax error.
    Syntax = "42601", "syntax";
    /// The statement is valid SQL, but Atoll does not support it.
    NotSupported = "0A000", "not_supported";
    /// A table or view that does not exist.
    UndefinedTable = "42P01", "undefined_table";
    /// A column that does not exist.
    UndefinedColumn = "42703", "undefined_column";
    /// No function matches the name and argument types.
    UndefinedFunction = "42883", "undefined_function";
    /// A parameter `$n` that was not supplied.
    UndefinedParameter = "42P02", "undefined_parameter";
    /// An object without a more specific error code, such as a site, index or type, does not exist.
    UndefinedObject = "42704", "undefined_object";
    /// A schema that does not exist.
    InvalidSchema = "3F000", "invalid_schema";
    /// A database that does not exist.
    InvalidCatalog = "3D000", "invalid_catalog";
    /// An element of CREATE SCHEMA names another schema.
    InvalidSchemaDefinition = "42P15", "invalid_schema_definition";
    /// A table with this name already exists.
    DuplicateTable = "42P07", "duplicate_table";
    /// A database with this name already exists.
    DuplicateDatabase = "42P04", "duplicate_database";
    /// A schema with this name already exists.
    DuplicateSchema = "42P06", "duplicate_schema";
    /// A column with this name already exists.
    DuplicateColumn = "42701", "duplicate_column";
    /// Another object with this name already exists.
    DuplicateObject = "42710", "duplicate_object";
    /// A prepared statement with this name already exists.
    DuplicatePrepared = "42P05", "duplicate_prepared_statement";
    /// A cursor with this name already exists.
    DuplicateCursor = "42P03", "duplicate_cursor";
    /// No such prepared statement.
    InvalidStatementName = "26000", "invalid_statement_name";
    /// No such cursor or portal.
    InvalidCursorName = "34000", "invalid_cursor_name";
    /// No such savepoint.
    InvalidSavepoint = "3B001", "invalid_savepoint";
    /// A column reference is ambiguous.
    AmbiguousColumn = "42702", "ambiguous_column";
    /// A column is neither in the GROUP BY clause nor in an aggregate.
    Grouping = "42803", "grouping_error";
    /// A window function is used where it is not allowed.
    Windowing = "42P20", "windowing_error";
    /// The data types are incompatible.
    DatatypeMismatch = "42804", "datatype_mismatch";
    /// A cast that does not exist.
    CannotCoerce = "42846", "cannot_coerce";
    /// A table definition is invalid.
    InvalidTableDefinition = "42P16", "invalid_table_definition";
    /// A definition is invalid in a way that 42P16 does not cover, such as overlapping partition bounds.
    InvalidObjectDefinition = "42P17", "invalid_object_definition";
    /// A column reference is invalid, as in `ON CONFLICT` without a matching unique index.
    InvalidColumnReference = "42P10", "invalid_column_reference";
    /// The object has the wrong type for the statement.
    WrongObjectType = "42809", "wrong_object_type";
    /// Other objects depend on the one to be dropped.
    DependentObjects = "2BP01", "dependent_objects_still_exist";
    /// A value was specified for a GENERATED ALWAYS column.
    GeneratedAlways = "428C9", "generated_always";
    /// A foreign key references columns without a unique constraint.
    InvalidForeignKey = "42830", "invalid_foreign_key";
    /// The user lacks the required privilege.
    InsufficientPrivilege = "42501", "insufficient_privilege";
    /// An invalid GRANT: circular membership, a grant option for PUBLIC, or an inapplicable privilege.
    InvalidGrant = "0LP01", "invalid_grant_operation";
    /// The name is reserved for the system.
    ReservedName = "42939", "reserved_name";
    /// The object is in use. For example, the current role cannot be dropped.
    ObjectInUse = "55006", "object_in_use";
    /// Wrong password or unknown user.
    InvalidPassword = "28P01", "invalid_password";
    /// The user may not connect.
    InvalidAuthorization = "28000", "invalid_authorization";
    /// NULL in a NOT NULL column.
    NotNullViolation = "23502", "not_null_violation";
    /// The referenced row does not exist, or a row is still referenced.
    ForeignKeyViolation = "23503", "foreign_key_violation";
    /// A duplicate key violates a unique constraint.
    UniqueViolation = "23505", "unique_violation";
    /// A row violates a CHECK constraint or belongs to no fragment.
    CheckViolation = "23514", "check_violation";
    /// Two rows conflict under an exclusion constraint.
    ExclusionViolation = "23P01", "exclusion_violation";
    /// A number is out of range for its type.
    NumericOutOfRange = "22003", "numeric_value_out_of_range";
    /// Division by zero.
    DivisionByZero = "22012", "division_by_zero";
    /// The text is not valid input for the type.
    InvalidText = "22P02", "invalid_text_representation";
    /// The binary data is not valid input for the type.
    InvalidBinary = "22P03", "invalid_binary_representation";
    /// Text longer than varchar(n).
    StringTooLong = "22001", "string_data_right_truncation";
    /// A malformed date or time.
    InvalidDatetime = "22007", "invalid_datetime_format";
    /// A date or time is out of range.
    DatetimeOverflow = "22008", "datetime_field_overflow";
    /// A malformed regular expression.
    InvalidRegex = "2201B", "invalid_regular_expression";
    /// An ESCAPE of more than one character.
    InvalidEscape = "22019", "invalid_escape_character";
    /// A pattern that ends with its escape character.
    InvalidEscapeSequence = "22025", "invalid_escape_sequence";
    /// The logarithm of zero or a negative number.
    InvalidLogarithm = "2201E", "invalid_argument_for_logarithm";
    /// A power or root whose result is not a real number.
    InvalidPower = "2201F", "invalid_argument_for_power_function";
    /// An invalid bucket count or invalid bounds in width_bucket().
    InvalidWidthBucket = "2201G", "invalid_argument_for_width_bucket_function";
    /// A negative OFFSET.
    InvalidOffset = "2201X", "invalid_row_count_in_result_offset";
    /// An invalid array subscript.
    ArraySubscript = "2202E", "array_subscript_error";
    /// A negative substring length.
    Substring = "22011", "substring_error";
    /// An argument or option has an invalid value.
    InvalidParameterValue = "22023", "invalid_parameter_value";
    /// An endpoint that must return a row found none.
    NoRow = "P0002", "no_data_found";
    /// A scalar subquery returned more than one row.
    Cardinality = "21000", "cardinality_violation";
    /// A negative LIMIT.
    InvalidLimit = "2201W", "invalid_row_count_in_limit";
    /// A byte sequence that is not UTF-8.
    InvalidEncoding = "22021", "character_not_in_repertoire";
    /// A malformed COPY stream.
    BadCopyFormat = "22P04", "bad_copy_file_format";
    /// A sequence has reached its limit.
    SequenceExhausted = "2200H", "sequence_generator_limit_exceeded";
    /// The object is not in the required state, as with `currval` before `nextval`.
    NotInPrerequisiteState = "55000", "object_not_in_prerequisite_state";
    /// A value is invalid in a way that has no more specific error code.
    DataException = "22000", "data_exception";
    /// NULL was passed where a value is required.
    NullValueNotAllowed = "22004", "null_value_not_allowed";
    /// A time zone offset is out of range.
    InvalidZoneOffset = "22009", "invalid_time_zone_displacement_value";
    /// A SIMILAR pattern has more than two escaped double quotes.
    InvalidUseOfEscape = "2200C", "invalid_use_of_escape_character";
    /// A lexeme is empty.
    ZeroLengthString = "2200F", "zero_length_character_string";
    /// An invalid offset in a window frame.
    InvalidFrameOffset = "22013", "invalid_preceding_or_following_size";
    /// The argument of ntile() is not positive.
    InvalidNtile = "22014", "invalid_argument_for_ntile_function";
    /// A field of an interval is out of range.
    IntervalOverflow = "22015", "interval_field_overflow";
    /// The second argument of nth_value() is not positive.
    InvalidNthValue = "22016", "invalid_argument_for_nth_value_function";
    /// A bit string has the wrong length.
    StringLengthMismatch = "22026", "string_data_length_mismatch";
    /// The seed of TABLESAMPLE is NULL.
    InvalidSampleSeed = "2202G", "invalid_tablesample_repeat";
    /// An invalid argument of TABLESAMPLE.
    InvalidSampleArgument = "2202H", "invalid_tablesample_argument";
    /// A JSON object has a key twice, although its keys must be unique.
    DuplicateJsonKey = "22030", "duplicate_json_object_key_value";
    /// An invalid argument of datetime() in a JSON path.
    InvalidJsonDatetime = "22031", "invalid_argument_for_sql_json_datetime_function";
    /// An invalid array subscript in a JSON path.
    InvalidJsonSubscript = "22033", "invalid_sql_json_subscript";
    /// The path of JSON_VALUE or JSON_QUERY finds several values.
    MultipleJsonItems = "22034", "more_than_one_sql_json_item";
    /// The path of JSON_VALUE or JSON_QUERY finds no value.
    NoJsonItem = "22035", "no_sql_json_item";
    /// A JSON path applies a numeric method to another kind of value.
    NonNumericJsonItem = "22036", "non_numeric_sql_json_item";
    /// A JSON path requires exactly one value.
    SingletonJsonItemRequired = "22038", "singleton_sql_json_item_required";
    /// A JSON path requires an array.
    JsonArrayNotFound = "22039", "sql_json_array_not_found";
    /// A JSON path names a key that the object lacks.
    JsonMemberNotFound = "2203A", "sql_json_member_not_found";
    /// A JSON path requires a number.
    JsonNumberNotFound = "2203B", "sql_json_number_not_found";
    /// A JSON path requires an object.
    JsonObjectNotFound = "2203C", "sql_json_object_not_found";
    /// The path of JSON_VALUE finds an array or an object.
    JsonScalarRequired = "2203F", "sql_json_scalar_required";
    /// A character cannot be represented in the target encoding.
    UntranslatableCharacter = "22P05", "untranslatable_character";
    /// A malformed name.
    InvalidName = "42602", "invalid_name";
    /// A name is longer than 63 bytes.
    NameTooLong = "42622", "name_too_long";
    /// The options of a cursor contradict each other.
    InvalidCursorDefinition = "42P11", "invalid_cursor_definition";
    /// A trigger or function has changed a row that its own statement was about to change.
    TriggeredDataChange = "27000", "triggered_data_change_violation";
    /// A trigger function is used with a timing or an event that it does not support.
    TriggerProtocol = "39P01", "trigger_protocol_violated";
    /// A row that is written through a view does not satisfy the view's condition.
    CheckOptionViolation = "44000", "with_check_option_violation";
    /// Two items of FROM or WITH have the same name.
    DuplicateAlias = "42712", "duplicate_alias";
    /// A function with this name and these argument types already exists.
    DuplicateFunction = "42723", "duplicate_function";
    /// The definition of a function, procedure or aggregate is invalid.
    InvalidFunctionDefinition = "42P13", "invalid_function_definition";
    /// A routine has raised an error. It can have any SQLSTATE instead of this one.
    Raised = "P0001", "raise_exception";
    /// Several functions or operators match the argument types equally well.
    AmbiguousFunction = "42725", "ambiguous_function";
    /// A parameter is used with conflicting types.
    AmbiguousParameter = "42P08", "ambiguous_parameter";
    /// A table reference is ambiguous.
    AmbiguousAlias = "42P09", "ambiguous_alias";
    /// The type of a parameter or an empty array cannot be determined.
    IndeterminateDatatype = "42P18", "indeterminate_datatype";
    /// The operands of an expression have different COLLATE clauses.
    CollationMismatch = "42P21", "collation_mismatch";
    /// A comparison involves columns with different collations.
    IndeterminateCollation = "42P22", "indeterminate_collation";
    /// A recursive query does not have the required form.
    InvalidRecursion = "42P19", "invalid_recursion";
    /// A statement or value is nested too deeply.
    StatementTooComplex = "54001", "statement_too_complex";
    /// A result or row value has too many columns.
    TooManyColumns = "54011", "too_many_columns";
    /// A function call has too many arguments.
    TooManyArguments = "54023", "too_many_arguments";
    /// The transaction conflicted with a concurrent one and should be retried.
    SerializationFailure = "40001", "serialization_failure";
    /// The transaction was aborted to resolve a deadlock.
    Deadlock = "40P01", "deadlock_detected";
    /// The outcome of a commit is unknown.
    StatementCompletionUnknown = "40003", "statement_completion_unknown";
    /// `lock_timeout` expired.
    LockTimeout = "55P03", "lock_not_available";
    /// The node has no replica of the data, and `atoll.forwarding` disables forwarding.
    NotOwner = "55R01", "not_owner";
    /// The statement was cancelled, or `statement_timeout` expired.
    QueryCanceled = "57014", "query_canceled";
    /// The server is shutting down.
    AdminShutdown = "57P01", "admin_shutdown";
    /// The session's node has dropped out of the cluster, or a failover has interrupted the request.
    CoordinatorChanged = "57R01", "coordinator_changed";
    /// The server is not ready.
    CannotConnectNow = "57P03", "cannot_connect_now";
    /// The session was idle for longer than `idle_session_timeout`.
    IdleSessionTimeout = "57P05", "idle_session_timeout";
    /// The session was idle in a transaction for longer than its timeout.
    IdleInTransactionTimeout = "25P03", "idle_in_transaction_session_timeout";
    /// The transaction lasted longer than its timeout.
    TransactionTimeout = "25P04", "transaction_timeout";
    /// The current transaction is aborted and accepts only ROLLBACK.
    InFailedTransaction = "25P02", "in_failed_sql_transaction";
    /// The statement requires a transaction block.
    NoActiveTransaction = "25P01", "no_active_sql_transaction";
    /// The statement cannot run inside a transaction block.
    ActiveTransaction = "25001", "active_sql_transaction";
    /// A write in a read-only transaction.
    ReadOnlyTransaction = "25006", "read_only_sql_transaction";
    /// A site is unreachable, or its replicas are currently unavailable.
    SiteUnavailable = "08006", "site_unavailable";
    /// A malformed protocol message.
    ProtocolViolation = "08P01", "protocol_violation";
    /// Too many connections.
    TooManyConnections = "53300", "too_many_connections";
    /// The configured memory limit was exceeded.
    OutOfMemory = "53200", "out_of_memory";
    /// The disk is full.
    DiskFull = "53100", "disk_full";
    /// The limit of a configuration parameter was reached.
    ConfigurationLimit = "53400", "configuration_limit_exceeded";
    /// A built-in limit was exceeded, such as statement size or number of columns or parameters.
    ProgramLimit = "54000", "program_limit_exceeded";
    /// The setting cannot be changed.
    CantChangeParameter = "55P02", "cant_change_runtime_param";
    /// A configuration file that cannot be read.
    ConfigurationFile = "F0000", "config_file_error";
    /// Reading or writing files failed.
    Io = "58030", "io_error";
    /// A file of COPY, or a library, does not exist.
    UndefinedFile = "58P01", "undefined_file";
    /// The row versions that a snapshot needs are no longer stored.
    SnapshotTooOld = "72000", "snapshot_too_old";
    /// Stored data is damaged or lost.
    DataCorrupted = "XX001", "data_corrupted";
    /// A file of a cluster node is damaged, and no other replica could serve the statement.
    StoreDamaged = "XX001", "store_damaged";
    /// An internal error, which indicates a bug in Atoll.
    Internal = "XX000", "internal_error";
}

impl ErrorKind {
    /// Returns true for a conflict with another transaction, after which a new attempt may succeed.
    pub fn is_conflict(self) -> bool {
        matches!(self, Self::SerializationFailure | Self::Deadlock | Self::LockTimeout)
    }

    /// Returns true if a site, a node or the coordinator is out of service.
    pub fn is_outage(self) -> bool {
        matches!(self, Self::SiteUnavailable | Self::AdminShutdown | Self::CannotConnectNow | Self::CoordinatorChanged)
    }
}

/// Serializes the stable code, so that nodes of different versions can exchange errors. An unknown code is deserialized
/// as [`ErrorKind::Internal`].
impl Serialize for ErrorKind {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.code().serialize(to)
    }
}

impl<'de> Deserialize<'de> for ErrorKind {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let code = String::deserialize(from)?;
        Ok(Self::ALL.iter().copied().find(|kind| kind.code() == code).unwrap_or(ErrorKind::Internal))
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code())
    }
}
