-- The built-in functions that are defined in SQL or PL/pgSQL. A definition starts with `--:` and the keys of its
-- functions, from the column `implementation` of the lists in `sql/data`.
--
-- Invariant: a body runs with the caller's privileges, and with the search path `pg_catalog`. If its keys are followed
-- by `(caller's path)`, it must qualify its own names instead.

--: pg_lock_status
SELECT * FROM pg_locks
--: pg_cursor
SELECT * FROM pg_cursors
--: pg_prepared_statement (caller's path)
SELECT name, statement, prepare_time, parameter_types::pg_catalog.regtype[], from_sql, generic_plans, custom_plans
FROM pg_catalog.pg_prepared_statements
--: pg_prepared_xact
SELECT transaction, gid, prepared, r.oid, d.oid
FROM pg_prepared_xacts LEFT JOIN pg_roles r ON rolname = owner LEFT JOIN pg_database d ON datname = database
--: pg_available_extensions
SELECT name, default_version, comment FROM pg_available_extensions
--: pg_available_extension_versions
SELECT name, version, superuser, trusted, relocatable, schema, requires, comment FROM pg_available_extension_versions
--: pg_tablespace_databases
SELECT oid FROM pg_database WHERE dattablespace = $1
--: pg_sequence_parameters
BEGIN
    IF NOT has_sequence_privilege($1, 'SELECT, UPDATE, USAGE') THEN
        RAISE 'permission denied for sequence %', $1::regclass USING ERRCODE = '42501';
    END IF;
    RETURN (SELECT ROW(seqstart, seqmin, seqmax, seqincrement, seqcycle, seqcache, seqtypid)
            FROM pg_sequence WHERE seqrelid = $1);
END
--: pg_identify_object_as_address
DECLARE
    class text := $1::regclass::text;
    kind text; names text[]; args text[] := '{}';
    prefix text; own text; namespace oid; relation oid; method oid; types oid[];
BEGIN
    CASE class
    WHEN 'pg_class' THEN
        SELECT CASE relkind WHEN 'v' THEN 'view' WHEN 'm' THEN 'materialized view' WHEN 'S' THEN 'sequence'
                   WHEN 'c' THEN 'composite type' WHEN 'i' THEN 'index' WHEN 'I' THEN 'index' ELSE 'table' END,
               relnamespace, relname INTO kind, namespace, own FROM pg_class WHERE oid = $2;
        IF $3 <> 0 THEN
            kind := kind || ' column';
            SELECT attname, attrelid INTO own, relation FROM pg_attribute WHERE attrelid = $2 AND attnum = $3;
        END IF;
        kind := coalesce(kind, 'relation');
    WHEN 'pg_type' THEN
        kind := 'type';
        -- Only the names of the SQL standard have no schema.
        SELECT CASE WHEN typnamespace = 11 AND typname !~ '^_?(bit|interval|numeric)$'
                        AND btrim(format_type(oid, NULL), '"[]') = ltrim(typname, '_')
                    THEN 'pg_catalog.' ELSE '' END || format_type(oid, NULL) INTO own FROM pg_type WHERE oid = $2;
    WHEN 'pg_proc' THEN
        SELECT CASE prokind WHEN 'a' THEN 'aggregate' WHEN 'p' THEN 'procedure' ELSE 'function' END, pronamespace,
               proname, proargtypes::oid[] INTO kind, namespace, own, types FROM pg_proc WHERE oid = $2;
        kind := coalesce(kind, 'routine');
    WHEN 'pg_operator' THEN
        kind := 'operator';
        SELECT oprnamespace, oprname, array_remove(ARRAY[oprleft, oprright], 0::oid) INTO namespace, own, types
        FROM pg_operator WHERE oid = $2;
    WHEN 'pg_cast' THEN
        kind := 'cast';
        SELECT (pg_identify_object_as_address(1247, castsource, 0)).object_names[1], ARRAY[casttarget] INTO own, types
        FROM pg_cast WHERE oid = $2;
    WHEN 'pg_constraint' THEN
        SELECT CASE conrelid WHEN 0 THEN 'domain ' ELSE 'table ' END, nullif(conrelid, 0),
               CASE conrelid WHEN 0 THEN format_type(contypid, NULL) ELSE conname::text END,
               CASE conrelid WHEN 0 THEN ARRAY[conname::text] ELSE '{}' END
        INTO kind, relation, own, args FROM pg_constraint WHERE oid = $2;
        kind := concat(kind, 'constraint');
    WHEN 'pg_attrdef' THEN
        kind := 'default value';
        SELECT attname, adrelid INTO own, relation
        FROM pg_attrdef d JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum WHERE d.oid = $2;
    WHEN 'pg_default_acl' THEN
        kind := 'default acl';
        SELECT array_remove(ARRAY[pg_get_userbyid(defaclrole), nspname]::text[], NULL), ARRAY[defaclobjtype::text]
        INTO names, args FROM pg_default_acl d LEFT JOIN pg_namespace n ON n.oid = defaclnamespace WHERE d.oid = $2;
    WHEN 'pg_trigger' THEN kind := 'trigger'; SELECT tgname, tgrelid INTO own, relation FROM pg_trigger WHERE oid = $2;
    WHEN 'pg_policy' THEN kind := 'policy'; SELECT polname, polrelid INTO own, relation FROM pg_policy WHERE oid = $2;
    WHEN 'pg_rewrite' THEN kind := 'rule'; SELECT rulename, ev_class INTO own, relation FROM pg_rewrite WHERE oid = $2;
    WHEN 'pg_authid' THEN kind := 'role'; SELECT rolname INTO own FROM pg_roles WHERE oid = $2;
    WHEN 'pg_largeobject' THEN kind := 'large object'; SELECT oid INTO own FROM pg_largeobject_metadata WHERE oid = $2;
    ELSE
        SELECT k, p INTO kind, prefix FROM (VALUES
            ('pg_namespace', 'schema', 'nsp'), ('pg_extension', 'extension', 'ext'), ('pg_language', 'language', 'lan'),
            ('pg_database', 'database', 'dat'), ('pg_tablespace', 'tablespace', 'spc'),
            ('pg_am', 'access method', 'am'), ('pg_subscription', 'subscription', 'sub'),
            ('pg_collation', 'collation', 'coll'), ('pg_opclass', 'operator class', 'opc'),
            ('pg_opfamily', 'operator family', 'opf'), ('pg_ts_config', 'text search configuration', 'cfg'),
            ('pg_ts_dict', 'text search dictionary', 'dict'), ('pg_ts_parser', 'text search parser', 'prs'),
            ('pg_statistic_ext', 'statistics object', 'stx'), ('pg_event_trigger', 'event trigger', 'evt'),
            ('pg_ts_template', 'text search template', 'tmpl')) v (c, k, p) WHERE c = class;
        IF NOT FOUND THEN
            RAISE 'identifying objects of % is not supported', class USING ERRCODE = '0A000';
        END IF;
        EXECUTE format('SELECT %sname, %s, %s FROM %s WHERE oid = $1', prefix,
                       CASE WHEN class ~ '^pg_(coll|op|ts_|stat)' THEN prefix || 'namespace' ELSE 'NULL' END,
                       CASE WHEN class ~ '^pg_op' THEN prefix || 'method' ELSE 'NULL' END, class)
        INTO own, namespace, method USING $2;
    END CASE;
    IF relation IS NOT NULL THEN
        names := (pg_identify_object_as_address(1259, relation, 0)).object_names || own;
    ELSIF own IS NOT NULL THEN
        names := array_remove(ARRAY[(SELECT amname::text FROM pg_am WHERE oid = method),
            CASE namespace WHEN pg_my_temp_schema() THEN 'pg_temp'
                ELSE (SELECT nspname::text FROM pg_namespace WHERE oid = namespace) END, own], NULL);
        args := args || ARRAY(SELECT (pg_identify_object_as_address(1247, t, 0)).object_names[1]
                              FROM unnest(types) WITH ORDINALITY a (t, n) ORDER BY n);
    END IF;
    RETURN ROW(kind, names, CASE WHEN names IS NOT NULL THEN args END);
END
--: pg_identify_object
DECLARE
    kind text; names text[]; args text[]; quoted text[]; namespace text; own text; identity text;
BEGIN
    SELECT * INTO kind, names, args FROM pg_identify_object_as_address($1, $2, $3);
    IF names IS NULL THEN
        RETURN ROW(kind, namespace, own, identity);
    END IF;
    quoted := ARRAY(SELECT quote_ident(part) FROM unnest(names) WITH ORDINALITY a (part, n) ORDER BY n);
    identity := array_to_string(quoted, '.');
    CASE kind
    WHEN 'type' THEN
        SELECT typnamespace::regnamespace, quote_ident(typname), names[1] INTO namespace, own, identity
        FROM pg_type WHERE oid = $2;
    WHEN 'function', 'aggregate', 'procedure' THEN
        namespace := quoted[1];
        identity := format('%s(%s)', identity, array_to_string(args, ','));
    WHEN 'operator' THEN
        namespace := quoted[1];
        identity := format('%s.%s(%s%s)', namespace, names[2], CASE cardinality(args) WHEN 1 THEN 'NONE,' END,
                           array_to_string(args, ','));
    WHEN 'table constraint', 'trigger', 'policy', 'rule' THEN
        namespace := CASE kind WHEN 'table constraint' THEN quoted[1] END;
        identity := format('%s on %s.%s', quoted[3], quoted[1], quoted[2]);
    WHEN 'domain constraint' THEN
        SELECT connamespace::regnamespace, format('%I on %s', conname, names[1]) INTO namespace, identity
        FROM pg_constraint WHERE oid = $2;
    WHEN 'operator class', 'operator family' THEN
        SELECT quoted[2], quoted[3] INTO namespace, own;
        identity := format('%s.%s USING %s', namespace, own, quoted[1]);
    WHEN 'default acl' THEN
        identity := concat('for role ', quoted[1], ' in schema ' || quoted[2], ' on ', CASE args[1] WHEN 'r' THEN
            'tables' WHEN 'S' THEN 'sequences' WHEN 'f' THEN 'functions' WHEN 'T' THEN 'types' ELSE 'schemas' END);
    WHEN 'default value' THEN identity := 'for ' || identity;
    WHEN 'cast' THEN identity := format('(%s AS %s)', names[1], args[1]);
    WHEN 'large object' THEN identity := names[1];
    ELSE
        namespace := CASE WHEN cardinality(names) > 1 THEN quoted[1] END;
        own := coalesce(quoted[2], quoted[1]);
    END CASE;
    RETURN ROW(kind, CASE namespace WHEN 'pg_temp' THEN pg_my_temp_schema()::regnamespace::text ELSE namespace END,
               own, identity);
END
--: pg_get_object_address (caller's path)
DECLARE
    quoted pg_catalog.text[] := ARRAY(SELECT pg_catalog.quote_ident(part) FROM pg_catalog.unnest($2) part);
    whole pg_catalog.text := pg_catalog.array_to_string(quoted, '.');
    own pg_catalog.text := $2[pg_catalog.array_upper($2, 1)];
    parent pg_catalog.text; kind record; class pg_catalog.oid; id pg_catalog.oid; number int := 0;
BEGIN
    -- A search receives the names, the arguments, the whole name, its last part, its other parts and the signature.
    -- Its relations, casts and `=` are qualified below.
    SELECT * INTO kind FROM (VALUES
        ('(foreign )?table|index|sequence|(materialized )?view', 'pg_class', '[1,3]', '(,)', 'oid = $3::regclass'),
        ('(foreign )?table column', 'pg_class', '[2,4]', '(,)', 'oid = $5::regclass'),
        ('type', 'pg_type', '[1,1]', '(,)', 'oid = $4::regtype'),
        ('function|aggregate|procedure', 'pg_proc', '[1,3]', '(,)', 'oid = $6::regprocedure'),
        ('operator', 'pg_operator', '[1,3]', '[2,2]', 'oid = $6::regoperator'),
        ('cast', 'pg_cast', '[1,1]', '[1,1]', 'castsource = $4::regtype AND casttarget = $2[1]::regtype'),
        ('collation', 'pg_collation', '[1,3]', '(,)', 'oid = $3::regcollation'),
        ('table constraint', 'pg_constraint', '[2,4]', '(,)', 'conrelid = $5::regclass AND conname = $4'),
        ('domain constraint', 'pg_constraint', '[1,1]', '[1,1]', 'contypid = $4::regtype AND conname = $2[1]'),
        ('default value', 'pg_attrdef', '[2,4]', '(,)', 'adrelid = $5::regclass
         AND adnum = (SELECT attnum FROM pg_attribute WHERE attrelid = adrelid AND attname = $4)'),
        ('trigger', 'pg_trigger', '[2,4]', '(,)', 'tgrelid = $5::regclass AND tgname = $4'),
        ('policy', 'pg_policy', '[2,4]', '(,)', 'polrelid = $5::regclass AND polname = $4'),
        ('rule', 'pg_rewrite', '[2,4]', '(,)', 'ev_class = $5::regclass AND rulename = $4'),
        ('default acl', 'pg_default_acl', '[1,2]', '[1,1]', 'defaclrole = $1[1]::regrole
         AND defaclnamespace = coalesce($1[2], ''-'')::regnamespace AND defaclobjtype::text = $2[1]'),
        ('operator class', 'pg_opclass', '[2,3]', '(,)',
         'opcname = $4 AND opcmethod = (SELECT oid FROM pg_am WHERE amname = $1[1])
          AND CASE WHEN $1[3] IS NULL THEN true ELSE opcnamespace::regnamespace::text = $1[2] END'),
        ('operator family', 'pg_opfamily', '[2,3]', '(,)',
         'opfname = $4 AND opfmethod = (SELECT oid FROM pg_am WHERE amname = $1[1])
          AND CASE WHEN $1[3] IS NULL THEN true ELSE opfnamespace::regnamespace::text = $1[2] END'),
        ('text search configuration', 'pg_ts_config', '[1,3]', '(,)', 'oid = $3::regconfig'),
        ('text search dictionary', 'pg_ts_dict', '[1,3]', '(,)', 'oid = $3::regdictionary'),
        ('text search parser', 'pg_ts_parser', '[1,2]', '(,)', 'prsname = $4 AND $5 = ANY (''{"",pg_catalog}'')'),
        ('text search template', 'pg_ts_template', '[1,2]', '(,)', 'tmplname = $4 AND $5 = ANY (''{"",pg_catalog}'')'),
        ('statistics object', 'pg_statistic_ext', '[1,2]', '(,)', 'stxname = $4
         AND CASE WHEN $5 = '''' THEN pg_catalog.pg_statistics_obj_is_visible(oid)
                  ELSE stxnamespace = $5::regnamespace END'),
        ('event trigger', 'pg_event_trigger', '[1,1]', '(,)', 'evtname = $4'),
        ('schema', 'pg_namespace', '[1,1]', '(,)', 'oid = $3::regnamespace'),
        ('role', 'pg_roles', '[1,1]', '(,)', 'rolname = $4'),
        ('database', 'pg_database', '[1,1]', '(,)', 'datname = $4'),
        ('extension', 'pg_extension', '[1,1]', '(,)', 'extname = $4'),
        ('language', 'pg_language', '[1,1]', '(,)', 'lanname = $4'),
        ('tablespace', 'pg_tablespace', '[1,1]', '(,)', 'spcname = $4'),
        ('access method', 'pg_am', '[1,1]', '(,)', 'amname = $4'),
        ('subscription', 'pg_subscription', '[1,1]', '(,)',
         'subname = $4 AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_catalog)'),
        ('large object', 'pg_largeobject_metadata', '[1,1]', '(,)', 'oid = $4::oid')
    ) v (pattern, source, name_counts, argument_counts, search)
    WHERE $1 OPERATOR(pg_catalog.~) pg_catalog.format('^(%s)$', pattern);
    IF NOT FOUND THEN
        RAISE 'unsupported object type "%"', $1 USING ERRCODE = '22023';
    ELSIF pg_catalog.array_position(pg_catalog.array_cat($2, $3), NULL) IS NOT NULL THEN
        RAISE 'name or argument lists may not contain nulls' USING ERRCODE = '22023';
    ELSIF NOT (kind.name_counts::pg_catalog.int4range OPERATOR(pg_catalog.@>) pg_catalog.cardinality($2)
        AND kind.argument_counts::pg_catalog.int4range OPERATOR(pg_catalog.@>) pg_catalog.cardinality($3)) THEN
        RAISE 'wrong number of names or arguments for object type "%"', $1 USING ERRCODE = '22023';
    END IF;
    parent := pg_catalog.array_to_string(pg_catalog.trim_array(quoted, 1), '.');
    EXECUTE pg_catalog.regexp_replace(pg_catalog.format('SELECT oid FROM %s WHERE %s', kind.source,
        pg_catalog.replace(kind.search, '=', 'OPERATOR(pg_catalog.=)')), '::|FROM ', E'\\&pg_catalog.', 'g')
    INTO id USING quoted, $3, whole, own, parent,
        pg_catalog.format('%s(%s)', whole, pg_catalog.array_to_string($3, ','));
    IF id IS NULL THEN
        RAISE '% "%" does not exist', $1, pg_catalog.array_to_string($2, '.')
        USING ERRCODE = CASE WHEN $1 OPERATOR(pg_catalog.=) 'database' THEN '3D000' ELSE '42704' END;
    END IF;
    -- Roles and large objects are searched in another relation than their class, which only superusers can read.
    class := pg_catalog.concat('pg_catalog.',
        pg_catalog.replace(pg_catalog.replace(kind.source, 'roles', 'authid'), '_metadata', ''))::pg_catalog.regclass;
    IF $1 OPERATOR(pg_catalog.~) 'column' THEN
        SELECT attnum INTO number FROM pg_catalog.pg_attribute
        WHERE attrelid OPERATOR(pg_catalog.=) id AND attname OPERATOR(pg_catalog.=) own;
        IF NOT FOUND THEN
            RAISE 'column "%" of relation "%" does not exist', own, parent USING ERRCODE = '42703';
        END IF;
    ELSIF $1 OPERATOR(pg_catalog.<>) ALL (
        SELECT pg_catalog.unnest(ARRAY[type, pg_catalog.replace(type, 'aggregate', 'function')])
        FROM pg_catalog.pg_identify_object_as_address(class, id, 0)) THEN
        RAISE '"%" is not of object type "%"', own, $1 USING ERRCODE = '42809';
    END IF;
    RETURN ROW(class, id, number);
END

--: pg_stat_get_activity
SELECT datid, pid, usesysid, application_name, state, query, wait_event_type, wait_event, xact_start, query_start,
       backend_start, state_change, client_addr, client_hostname, client_port,
       (backend_xid::text::int8 & 4294967295)::text::xid, backend_xmin::text::xid, backend_type,
       ssl, version, cipher, bits, client_dn, client_serial, issuer_dn, false, NULL, false, leader_pid, query_id
FROM pg_stat_activity LEFT JOIN pg_stat_ssl USING (pid) WHERE $1 IS NULL OR pid = $1
--: pg_stat_get_progress_info
DECLARE
    n int8; -- NULL, for the parameters that Atoll does not report.
BEGIN
    CASE upper($1)
    WHEN 'ANALYZE' THEN
        RETURN QUERY SELECT p.pid, p.datid, p.relid, CASE WHEN phase IS NOT NULL THEN 1::int8 END,
            n, n, n, n, n, n, n, n, n, n, n, n, n, n, n, n, n, n, n FROM pg_stat_progress_analyze p;
    WHEN 'COPY' THEN
        RETURN QUERY SELECT p.pid, p.datid, p.relid, bytes_processed, bytes_total, tuples_processed, tuples_excluded,
            array_position('{COPY FROM,COPY TO}', command)::int8, array_position('{FILE,PROGRAM,PIPE}', p.type)::int8,
            n, n, n, n, n, n, n, n, n, n, n, n, n, n FROM pg_stat_progress_copy p;
    WHEN 'CREATE INDEX' THEN
        RETURN QUERY SELECT p.pid, p.datid, p.relid,
            array_position('{CREATE INDEX,CREATE INDEX CONCURRENTLY,REINDEX,REINDEX CONCURRENTLY}', command)::int8,
            n, n, n, n, n, index_relid::int8, n, n,
            CASE phase WHEN 'waiting for writers before build' THEN 1::int8 WHEN 'building index' THEN 2
                WHEN 'waiting for writers before validation' THEN 3 WHEN 'index validation: scanning table' THEN 6 END,
            n, tuples_total, tuples_done, n, n, n, n, n, n, n FROM pg_stat_progress_create_index p;
    WHEN 'BASEBACKUP', 'CLUSTER', 'VACUUM' THEN RETURN;
    ELSE RAISE 'invalid command name: "%"', $1 USING ERRCODE = '22023';
    END CASE;
END
--: pg_stat_get_backend_idset
SELECT pid FROM pg_stat_activity
--: pg_stat_get_backend_pid
SELECT pid FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_dbid
SELECT datid FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_userid
SELECT usesysid FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_activity
SELECT query FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_activity_start
SELECT query_start FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_xact_start
SELECT xact_start FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_start
SELECT backend_start FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_client_addr
SELECT client_addr FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_client_port
SELECT client_port FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_wait_event
SELECT wait_event FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_backend_wait_event_type
SELECT wait_event_type FROM pg_stat_activity WHERE pid = $1
--: pg_stat_get_db_numbackends
SELECT coalesce(max(numbackends), 0) FROM pg_stat_database WHERE datid = $1
--: pg_stat_get_db_stat_reset_time
SELECT stats_reset FROM pg_stat_database WHERE datid = $1
--: pg_stat_get_last_analyze_time
SELECT last_analyze FROM pg_stat_all_tables WHERE relid = $1
--: pg_stat_get_last_autoanalyze_time
SELECT last_autoanalyze FROM pg_stat_all_tables WHERE relid = $1
--: pg_stat_get_live_tuples
SELECT coalesce(max(n_live_tup), 0) FROM pg_stat_all_tables WHERE relid = $1
--: pg_stat_get_mod_since_analyze
SELECT coalesce(max(n_mod_since_analyze), 0) FROM pg_stat_all_tables WHERE relid = $1
--: pg_stat_get_subscription_stats
SELECT $1, CASE count(*) WHEN 0 THEN 0 ELSE max(s.apply_error_count) END,
    CASE count(*) WHEN 0 THEN 0 ELSE max(s.sync_error_count) END, max(s.stats_reset)
FROM pg_stat_subscription_stats s WHERE s.subid = $1
--: pg_stat_get_subscription
SELECT subid, relid, pid, received_lsn, last_msg_send_time, last_msg_receipt_time, latest_end_lsn, latest_end_time
FROM pg_stat_subscription WHERE $1 IS NULL OR subid = $1
--: pg_stat_get_bgwriter_stat_reset_time
SELECT stats_reset FROM pg_stat_bgwriter
--: pg_stat_get_archiver
SELECT * FROM pg_stat_archiver
--: pg_stat_get_wal
SELECT * FROM pg_stat_wal
--: pg_stat_get_wal_receiver
SELECT * FROM pg_stat_wal_receiver
--: pg_stat_get_recovery_prefetch
SELECT * FROM pg_stat_recovery_prefetch
--: pg_stat_get_slru
SELECT * FROM pg_stat_slru
--: pg_stat_get_wal_senders
SELECT pid, state, sent_lsn, write_lsn, flush_lsn, replay_lsn, write_lag, flush_lag, replay_lag, sync_priority,
    sync_state, reply_time
FROM pg_stat_replication
--: pg_stat_get_replication_slot
SELECT $1, coalesce(s.spill_txns, 0), coalesce(s.spill_count, 0), coalesce(s.spill_bytes, 0),
    coalesce(s.stream_txns, 0), coalesce(s.stream_count, 0), coalesce(s.stream_bytes, 0), coalesce(s.total_txns, 0),
    coalesce(s.total_bytes, 0), s.stats_reset
FROM (SELECT 1) one LEFT JOIN pg_stat_replication_slots s ON s.slot_name = $1
--: pg_control_checkpoint
SELECT lsn, lsn, NULL::text, 1, 1, false, format('%s:%s', id >> 32, id & 4294967295), NULL::oid, NULL::xid, NULL::xid,
    NULL::xid, NULL::oid, NULL::xid, NULL::xid, NULL::oid, '0'::xid, '0'::xid, date_trunc('second', clock_timestamp())
FROM pg_current_wal_lsn() lsn, txid_current() id -- The stream has only durable commits, so nothing is left to redo.
--: pg_control_recovery
SELECT '0/0'::pg_lsn, 0, '0/0'::pg_lsn, '0/0'::pg_lsn, false
--: pg_stat_get_snapshot_timestamp
SELECT NULL::timestamptz -- A transaction does not cache statistics.
--: pg_safe_snapshot_blocking_pids
SELECT '{}'::int[] -- A DEFERRABLE transaction never waits.
--: pg_isolation_test_session_is_blocked
SELECT pg_blocking_pids($1) && $2

--: hash_aclitem_extended
SELECT CASE $2 WHEN 0 THEN hash_aclitem($1)::int8 & 4294967295 ELSE hashint4extended(hash_aclitem($1), $2) END
--: hashenum
SELECT hashoid(oid) FROM pg_enum WHERE enumtypid = pg_typeof($1) AND enumlabel = format('%s', $1)
--: hashenumextended
SELECT hashoidextended(oid, $2) FROM pg_enum WHERE enumtypid = pg_typeof($1) AND enumlabel = format('%s', $1)

--: ts_stat1 (caller's path)
BEGIN
    RETURN QUERY SELECT * FROM pg_catalog.ts_stat($1, '');
END
--: ts_stat2 (caller's path)
BEGIN
    RETURN QUERY EXECUTE pg_catalog.format(
        'SELECT lexeme, pg_catalog.count(*)::int, pg_catalog.sum(coalesce(pg_catalog.cardinality(positions), 1))::int
         FROM (%s
         ) q (v), pg_catalog.unnest(CASE WHEN $1 IS NULL THEN v ELSE pg_catalog.ts_filter(v, $1) END) GROUP BY 1',
        pg_catalog.rtrim($1, E'; \t\r\n'))
    USING (SELECT pg_catalog.array_agg(m[1]::pg_catalog."char") FROM pg_catalog.regexp_matches($2, '[a-dA-D]', 'g') m);
END
--: tsquery_rewrite_query (caller's path)
DECLARE
    result pg_catalog.tsquery := $1; target pg_catalog.tsquery; substitute pg_catalog.tsquery;
BEGIN
    FOR target, substitute IN EXECUTE $2 LOOP
        result := coalesce(pg_catalog.ts_rewrite(result, target, substitute), result);
    END LOOP;
    RETURN result;
END

--: query_to_xml (caller's path)
DECLARE
    result pg_catalog.xml;
BEGIN
    EXECUTE pg_catalog.format(E'SELECT atoll.xml_table(pg_catalog.array_agg(q.*), NULL, $1, $2, $3) FROM (%s\n) q',
                              pg_catalog.rtrim($1, E'; \t\r\n')) INTO result USING $2, $3, $4;
    RETURN result;
END
--: table_to_xml (caller's path)
DECLARE
    result pg_catalog.xml;
BEGIN
    EXECUTE pg_catalog.format('SELECT atoll.xml_table(pg_catalog.array_agg(q.*), $1, $2, $3, $4) FROM %s q', $1)
    INTO result
    USING (SELECT relname FROM pg_catalog.pg_class WHERE oid OPERATOR(pg_catalog.=) $1), $2, $3, $4;
    RETURN result;
END
--: schema_to_xml (caller's path)
DECLARE
    namespace pg_catalog.oid := pg_catalog.quote_ident($1)::pg_catalog.regnamespace;
    content pg_catalog.text := E'\n'; part pg_catalog.xml; relation record;
BEGIN
    IF NOT pg_catalog.has_schema_privilege(namespace, 'USAGE') THEN
        RAISE 'permission denied for schema %', $1 USING ERRCODE = '42501';
    END IF;
    FOR relation IN
        SELECT relname FROM pg_catalog.pg_class
        WHERE relnamespace OPERATOR(pg_catalog.=) namespace AND relkind OPERATOR(pg_catalog.=) ANY ('{r,m,v}')
            AND pg_catalog.has_table_privilege(oid, 'SELECT') ORDER BY relname
    LOOP
        EXECUTE pg_catalog.format('SELECT atoll.xml_table(pg_catalog.array_agg(q.*), $1, $2, $3, NULL) FROM %I.%I q',
                                  $1, relation.relname) INTO part USING relation.relname, $2, $3;
        content := pg_catalog.concat(content, part, E'\n');
    END LOOP;
    RETURN atoll.xml_element($1, content, $4);
END
--: database_to_xml (caller's path)
SELECT atoll.xml_element(pg_catalog.current_database(), pg_catalog.concat(E'\n', pg_catalog.string_agg(
    -- Only the outermost element declares namespaces.
    pg_catalog.regexp_replace(pg_catalog.concat(pg_catalog.schema_to_xml(nspname, $1, $2, ''), E'\n'), ' [^>]*', ''),
    '' ORDER BY nspname)), $3)
FROM pg_catalog.pg_namespace
WHERE nspname OPERATOR(pg_catalog.!~) '^(pg_|information_schema$|atoll$)'
    AND pg_catalog.has_schema_privilege(oid, 'USAGE')
--: xml_cursor_rows (caller's path)
DECLARE
    fetched record;
BEGIN
    FOR step IN 1..GREATEST(pg_catalog.abs($2), 1) LOOP
        FETCH RELATIVE pg_catalog.sign($2)::pg_catalog.int4 FROM $1 INTO fetched;
        EXIT WHEN NOT FOUND;
        RETURN NEXT atoll.xml_table(ARRAY[fetched], NULL, $3, true, CASE WHEN $4 THEN $5 END);
    END LOOP;
END
--: cursor_to_xml (caller's path)
SELECT CASE WHEN $4 THEN COALESCE(pg_catalog.xmlagg(part), atoll.xml_table('{}'::pg_catalog.int4[], NULL, $3, $4, $5))
       ELSE atoll.xml_element('table', pg_catalog.concat(E'\n', pg_catalog.xmlagg(part)), $5) END
FROM atoll.xml_cursor_rows($1, $2, $3, $4, $5) part

--: xsd_type_name
SELECT coalesce(
    CASE t.oid WHEN 16 THEN 'BOOLEAN' WHEN 20 THEN 'BIGINT' WHEN 21 THEN 'SMALLINT' WHEN 23 THEN 'INTEGER'
        WHEN 142 THEN 'XML' WHEN 700 THEN 'REAL' WHEN 701 THEN 'DOUBLE' WHEN 1042 THEN 'CHAR' WHEN 1043 THEN 'VARCHAR'
        WHEN 1082 THEN 'DATE' WHEN 1083 THEN 'TIME' WHEN 1114 THEN 'TIMESTAMP' WHEN 1184 THEN 'TIMESTAMP_WTZ'
        WHEN 1266 THEN 'TIME_WTZ' WHEN 1700 THEN 'NUMERIC' END
    || CASE WHEN $2 < 0 THEN '' WHEN typname = 'numeric' THEN format('_%s_%s', ($2 - 4) >> 16, ($2 - 4) & 65535)
        WHEN typcategory = 'S' THEN '_' || $2 - 4 ELSE '_' || $2 END,
    concat_ws('.', CASE typtype WHEN 'd' THEN 'Domain' ELSE 'UDT' END,
        atoll.xml_name(current_database()), atoll.xml_name(nspname), atoll.xml_name(typname)))
FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace WHERE t.oid = $1
--: xsd_document
DECLARE
    -- The arguments are the types of all columns, the definitions that follow theirs, and the target namespace.
    types oid[] := ARRAY(SELECT t FROM unnest($1) WITH ORDINALITY u (t, n) GROUP BY t ORDER BY min(n));
    result text := E'<xsd:schema\n    xmlns:xsd="http://www.w3.org/2001/XMLSchema"';
    done int := 0; base oid; modifier int; type_name text; restriction text;
    day constant text := E'\\p{Nd}{4}-\\p{Nd}{2}-\\p{Nd}{2}';
    clock constant text := E'\\p{Nd}{2}:\\p{Nd}{2}:\\p{Nd}{2}(.\\p{Nd}+)?';
    zone constant text := E'(\\+|-)\\p{Nd}{2}:\\p{Nd}{2}';
    pattern constant text := E'%s">\n    <xsd:pattern value="%s"/>\n  ';
    bounds constant text := E'%s">\n    <xsd:maxInclusive value="%s"/>\n    <xsd:minInclusive value="%s"/>\n  ';
BEGIN
    IF $3 <> '' THEN
        result := result || format(E'\n    targetNamespace="%s"\n    elementFormDefault="qualified"',
                                   replace(replace(replace($3, '&', '&amp;'), '<', '&lt;'), '"', '&quot;'));
    END IF;
    result := result || E'>\n\n';
    WHILE done < cardinality(types) LOOP
        done := done + 1;
        base := types[done];
        type_name := atoll.xsd_type_name(base, -1);
        restriction := '  <xsd:restriction base="xsd:' || CASE type_name
            WHEN 'BOOLEAN' THEN 'boolean">' WHEN 'REAL' THEN 'float">' WHEN 'DOUBLE' THEN 'double">'
            WHEN 'SMALLINT' THEN format(bounds, 'short', 32767, -32768)
            WHEN 'INTEGER' THEN format(bounds, 'int', 2147483647, -2147483648)
            WHEN 'BIGINT' THEN format(bounds, 'long', 9223372036854775807, -9223372036854775808)
            WHEN 'DATE' THEN format(pattern, 'date', day)
            WHEN 'TIME' THEN format(pattern, 'time', clock)
            WHEN 'TIME_WTZ' THEN format(pattern, 'time', clock || zone)
            WHEN 'TIMESTAMP' THEN format(pattern, 'dateTime', day || 'T' || clock)
            WHEN 'TIMESTAMP_WTZ' THEN format(pattern, 'dateTime', day || 'T' || clock || zone)
            ELSE CASE WHEN type_name IN ('CHAR', 'VARCHAR') OR base = 'text'::regtype THEN E'string">\n  '
                WHEN base = 'bytea'::regtype THEN E'base64Binary">\n  ' END
        END || E'</xsd:restriction>\n';
        WHILE (SELECT typtype = 'd' FROM pg_type WHERE oid = base) LOOP
            SELECT typbasetype, typtypmod INTO base, modifier FROM pg_type WHERE oid = base;
            restriction := format(E'  <xsd:restriction base="%s"/>\n', atoll.xsd_type_name(base, modifier));
        END LOOP;
        IF base <> ALL (types) THEN
            types := types || base;
        END IF;
        result := result || CASE type_name
            WHEN 'XML' THEN E'<xsd:complexType mixed="true">\n  <xsd:sequence>\n    <xsd:any name="element" '
                || E'minOccurs="0" maxOccurs="unbounded" processContents="skip"/>\n'
                || E'  </xsd:sequence>\n</xsd:complexType>\n\n'
            ELSE format(E'<xsd:simpleType name="%s">\n%s</xsd:simpleType>\n\n', type_name, restriction) END;
    END LOOP;
    RETURN (result || $2 || '</xsd:schema>')::xml;
END
--: xsd_complex_type
SELECT format(E'<xsd:complexType name="%s">\n  <xsd:%s>\n%s  </xsd:%2$s>\n</xsd:complexType>\n\n', $1, $2, $3)
    -- The fourth argument, if not NULL, names the root element that has this type.
    || coalesce('<xsd:element name="' || $4 || '" type="' || $1 || E'"/>\n\n', '')
--: xsd_table
DECLARE
    -- The arguments are the names and types of the columns, the table or 0, and the last three of `table_to_xml`.
    root text; suffix text; content text;
BEGIN
    SELECT atoll.xml_name(relname),
        concat_ws('.', '', atoll.xml_name(current_database()), atoll.xml_name(nspname), atoll.xml_name(relname))
    INTO root, suffix FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = $3;
    SELECT string_agg(format(E'    <xsd:element name="%s" type="%s" %s></xsd:element>\n', atoll.xml_name(c),
        atoll.xsd_type_name(t, -1), CASE WHEN $4 THEN 'nillable="true"' ELSE 'minOccurs="0"' END), '' ORDER BY n)
    INTO content FROM unnest($1, $2) WITH ORDINALITY u (c, t, n);
    content := atoll.xsd_complex_type(concat('RowType', suffix), 'sequence', content,
                                      CASE WHEN $5 THEN coalesce(root, 'row') END);
    IF NOT $5 THEN
        content := content || atoll.xsd_complex_type(concat('TableType', suffix), 'sequence',
            format(E'    <xsd:element name="row" type="RowType%s" minOccurs="0" maxOccurs="unbounded"/>\n', suffix),
            coalesce(root, 'table'));
    END IF;
    RETURN atoll.xsd_document($2, content, $6);
END
--: table_to_xmlschema
BEGIN
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = $1 AND relkind NOT IN ('i', 'I', 'c')) THEN
        RAISE 'cannot open relation "%"', $1 USING ERRCODE = '42809';
    END IF;
    RETURN (SELECT atoll.xsd_table(coalesce(array_agg(attname::text ORDER BY attnum), '{}'),
                                   coalesce(array_agg(atttypid ORDER BY attnum), '{}'), $1, $2, $3, $4)
            FROM pg_attribute WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped);
END
--: query_to_xmlschema (caller's path)
DECLARE
    fields record;
BEGIN
    EXECUTE pg_catalog.format(E'SELECT * FROM (%s\n) q LIMIT 0', pg_catalog.rtrim($1, E'; \t\r\n')) INTO fields;
    RETURN atoll.xsd_table(atoll.field_names(fields), atoll.field_types(fields), 0, $2, $3, $4);
END
--: cursor_to_xmlschema
DECLARE
    fields record;
BEGIN
    FETCH RELATIVE 0 FROM $1 INTO fields;
    RETURN atoll.xsd_table(atoll.field_names(fields), atoll.field_types(fields), 0, $2, $3, $4);
END
--: schema_to_xmlschema
DECLARE
    namespace oid := quote_ident($1)::regnamespace;
    path text := atoll.xml_name(current_database()) || '.' || atoll.xml_name($1);
    relations oid[]; content text;
BEGIN
    IF NOT has_schema_privilege(namespace, 'USAGE') THEN
        RAISE 'permission denied for schema %', $1 USING ERRCODE = '42501';
    END IF;
    SELECT array_agg(oid ORDER BY relname), string_agg(format(
        CASE WHEN $3 THEN E'    <xsd:element name="%s" type="RowType.%s.%1$s" minOccurs="0" maxOccurs="unbounded"/>\n'
        ELSE E'    <xsd:element name="%s" type="TableType.%s.%1$s"/>\n' END,
        atoll.xml_name(relname), path), '' ORDER BY relname)
    INTO relations, content
    FROM pg_class WHERE relnamespace = namespace AND relkind IN ('r', 'm', 'v') AND has_table_privilege(oid, 'SELECT');
    RETURN atoll.xsd_document(
        ARRAY(SELECT atttypid FROM unnest(relations) WITH ORDINALITY u (r, n) JOIN pg_attribute ON attrelid = r
              WHERE attnum > 0 AND NOT attisdropped ORDER BY n, attnum),
        atoll.xsd_complex_type('SchemaType.' || path, CASE WHEN $3 THEN 'sequence' ELSE 'all' END, content,
                               atoll.xml_name($1)), $4);
END
--: database_to_xmlschema
DECLARE
    root text := atoll.xml_name(current_database());
    namespaces oid[]; content text;
BEGIN
    SELECT array_agg(oid), string_agg(format(E'    <xsd:element name="%s" type="SchemaType.%s.%1$s"/>\n',
                                             atoll.xml_name(nspname), root), '' ORDER BY nspname)
    INTO namespaces, content
    FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$|atoll$)' AND has_schema_privilege(oid, 'USAGE');
    RETURN atoll.xsd_document(
        ARRAY(SELECT atttypid FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
              WHERE relnamespace = ANY (namespaces) AND relkind IN ('r', 'm', 'v')
                  AND has_table_privilege(c.oid, 'SELECT') AND attnum > 0 AND NOT attisdropped ORDER BY c.oid, attnum),
        atoll.xsd_complex_type('CatalogType.' || root, 'all', content, root), $3);
END
--: table_to_xml_and_xmlschema (caller's path)
SELECT atoll.xml_with_schema(pg_catalog.table_to_xml($1, $2, $3, $4),
                             pg_catalog.table_to_xmlschema($1, $2, $3, $4), $3, $4)
--: query_to_xml_and_xmlschema (caller's path)
SELECT atoll.xml_with_schema(pg_catalog.query_to_xml($1, $2, $3, $4),
                             pg_catalog.query_to_xmlschema($1, $2, $3, $4), $3, $4)
--: schema_to_xml_and_xmlschema (caller's path)
SELECT atoll.xml_with_schema(pg_catalog.schema_to_xml($1, $2, $3, $4),
                             pg_catalog.schema_to_xmlschema($1, $2, $3, $4), false, $4)
--: database_to_xml_and_xmlschema (caller's path)
SELECT atoll.xml_with_schema(pg_catalog.database_to_xml($1, $2, $3),
                             pg_catalog.database_to_xmlschema($1, $2, $3), false, $3)
--: xml_is_well_formed
SELECT pg_input_is_valid($1, 'xml')

--: enum_larger tidlarger xid8_larger
SELECT CASE WHEN $1 > $2 THEN $1 ELSE $2 END
--: enum_smaller tidsmaller xid8_smaller
SELECT CASE WHEN $1 < $2 THEN $1 ELSE $2 END
--: int4range_canonical int8range_canonical daterange_canonical
SELECT $1 -- Every value of these types is canonical.
--: int4range_subdiff int8range_subdiff
SELECT $1::float8 - $2::float8
--: numrange_subdiff daterange_subdiff
SELECT ($1 - $2)::float8
--: tsrange_subdiff tstzrange_subdiff
SELECT extract(epoch FROM $1 - $2)::float8
--: range_intersect_agg_transfn multirange_intersect_agg_transfn
SELECT $1 * $2

--: int8inc int8inc_any int8inc_float8_float8
SELECT $1 + 1
--: int8dec int8dec_any
SELECT $1 - 1
--: int2_sum int4_sum int8_sum
SELECT coalesce($1 + $2, $1, $2)
--: int2_avg_accum int4_avg_accum
SELECT ARRAY[$1[1] + 1, $1[2] + $2]
--: int2_avg_accum_inv int4_avg_accum_inv
SELECT ARRAY[$1[1] - 1, $1[2] - $2]
--: int4_avg_combine interval_combine
SELECT ARRAY[$1[1] + $2[1], $1[2] + $2[2]]
--: int8_avg
SELECT $1[2]::numeric / nullif($1[1], 0)
--: int2int4_sum
SELECT CASE WHEN $1[1] <> 0 THEN $1[2] END
--: interval_accum
SELECT ARRAY[$1[1] + $2, $1[2] + '1 microsecond']
--: interval_accum_inv
SELECT ARRAY[$1[1] - $2, $1[2] - '1 microsecond']
--: interval_avg
SELECT $1[1] / nullif(extract(epoch FROM $1[2]) * 1000000, 0)::float8

--: bittypmodout varbittypmodout
SELECT textout(CASE WHEN $1 >= 0 THEN format('(%s)', $1) ELSE '' END)
--: bpchartypmodout varchartypmodout
SELECT textout(CASE WHEN $1 > 4 THEN format('(%s)', $1 - 4) ELSE '' END)
--: numerictypmodout
SELECT textout(replace(format_type('numeric'::regtype, $1), 'numeric', ''))
--: intervaltypmodout
SELECT textout(replace(format_type('interval'::regtype, $1), 'interval', ''))
--: timetypmodout timestamptypmodout
SELECT textout(replace(format_type('timestamp'::regtype, $1), 'timestamp', ''))
--: timetztypmodout timestamptztypmodout
SELECT textout(replace(format_type('timestamptz'::regtype, $1), 'timestamp', ''))

--: array_send anyarray_send anycompatiblearray_send
SELECT substr(record_send(ROW($1)), 13) -- Only a record knows the OID of a user-defined element type.
--: int2vectorsend
SELECT '\x000000010000000000000015'::bytea || int4send(count(*)::int) || int4send(0)
       || coalesce(string_agg(int4send(2) || int2send(v), '' ORDER BY n), '')
FROM unnest($1::int2[]) WITH ORDINALITY a (v, n)
--: oidvectorsend
SELECT '\x00000001000000000000001a'::bytea || int4send(count(*)::int) || int4send(0)
       || coalesce(string_agg(int4send(4) || oidsend(v), '' ORDER BY n), '')
FROM unnest($1::oid[]) WITH ORDINALITY a (v, n)
--: cash_words
DECLARE
    small text[] := '{one,two,three,four,five,six,seven,eight,nine,ten,eleven,twelve,thirteen,fourteen,fifteen,
                      sixteen,seventeen,eighteen,nineteen}';
    tens text[] := '{NULL,twenty,thirty,forty,fifty,sixty,seventy,eighty,ninety}';
    scales text[] := '{thousand,million,billion,trillion,quadrillion}';
    dollars int8 := trunc(abs($1::numeric)); cents int := abs($1::numeric) % 1 * 100;
    result text := CASE WHEN $1::numeric < 0 THEN 'minus ' END; n int; words text;
BEGIN
    -- The groups of three digits, and then the cents.
    FOR place IN REVERSE 5 .. -1 LOOP
        n := CASE WHEN place < 0 THEN cents ELSE div(dollars, 1000::numeric ^ place) % 1000 END;
        words := concat_ws(' ', small[n / 100] || ' hundred',
            CASE WHEN n > 100 AND n % 100 BETWEEN 1 AND 19 THEN 'and' END,
            tens[n % 100 / 10], coalesce(small[n % 100], small[n % 10]));
        result := concat(result, words, CASE
            WHEN place = 0 THEN CASE dollars WHEN 0 THEN 'zero dollars' WHEN 1 THEN ' dollar' ELSE ' dollars' END
                || ' and '
            WHEN place < 0 THEN CASE cents WHEN 0 THEN 'zero cents' WHEN 1 THEN ' cent' ELSE ' cents' END
            WHEN n > 0 THEN ' ' || scales[place] || ' ' END);
    END LOOP;
    RETURN upper(left(result, 1)) || substr(result, 2);
END
