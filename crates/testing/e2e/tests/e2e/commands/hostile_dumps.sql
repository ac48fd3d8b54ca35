-- Objects of every kind. The test replaces a word after an at sign with a hostile name, except that `text` becomes a
-- string, `remark` an SQL comment and `path` the path of an endpoint. The suffix `option` puts a name into a string.
-- The roles and the site exist already.
CREATE SCHEMA @schema AUTHORIZATION @owner;
CREATE COLLATION @schema.@collation (provider = icu, locale = 'de');
CREATE TYPE @enum AS ENUM (@text, 'other');
CREATE TYPE @schema.@pair AS (@a int, @b text);
CREATE TYPE @range AS RANGE (subtype = int4, multirange_type_name = @multirange);
CREATE DOMAIN @domain AS text DEFAULT @text CONSTRAINT @check CHECK (VALUE <> @text);
CREATE SEQUENCE @sequence;
CREATE TEXT SEARCH DICTIONARY @dictionary (TEMPLATE = simple);
CREATE TEXT SEARCH CONFIGURATION @configuration (PARSER = default);
ALTER TEXT SEARCH CONFIGURATION @configuration ADD MAPPING FOR word WITH public.@dictionary;

CREATE FUNCTION @function(@a int, @b int) RETURNS int LANGUAGE sql IMMUTABLE SECURITY DEFINER
    SET application_name = @text SET search_path = @schema, public AS $body$ SELECT length(@text) @remark$body$;
CREATE PROCEDURE @function(@a int, OUT @b int) LANGUAGE plpgsql AS $body$ BEGIN PERFORM @text; END @remark$body$;
CREATE FUNCTION @schema.@standard(@a text DEFAULT @text) RETURNS TABLE (@b text) LANGUAGE sql
    BEGIN ATOMIC SELECT @a || @text AS @c; END;
CREATE FUNCTION @touch() RETURNS trigger LANGUAGE plpgsql AS $body$ BEGIN RETURN NEW; END $body$;
CREATE FUNCTION @watch() RETURNS event_trigger LANGUAGE plpgsql AS $body$ BEGIN END $body$;
CREATE AGGREGATE @aggregate(text) (sfunc = textcat, stype = text, initcond = @text);
CREATE AGGREGATE @aggregate(*) (sfunc = int8inc, stype = int8, initcond = '0');
CREATE OPERATOR @schema.=== (leftarg = int, rightarg = int, function = public.@function);

CREATE TABLE @schema.@table (
    @a int GENERATED ALWAYS AS IDENTITY CONSTRAINT @key PRIMARY KEY,
    @b text COLLATE @schema.@collation DEFAULT @text CONSTRAINT @check CHECK (@b <> @text) NO INHERIT,
    @c public.@enum, @d public.@domain, @e @schema.@pair[], @f public.@range, @g serial,
    @h text GENERATED ALWAYS AS (@b || @text) STORED
) WITH (sites = @siteoption, fragments = 2);
CREATE TABLE @schema.@child (@a int PRIMARY KEY, @b int CONSTRAINT @reference REFERENCES @schema.@table);
CREATE TABLE @parent (@a int PRIMARY KEY) WITH (sites = @siteoption, fragments = 2);
CREATE TABLE @colocated (@a int PRIMARY KEY, @b int) WITH (colocate_with = @parentoption, colocate_on = @boption);
ALTER SEQUENCE public.@sequence OWNED BY public.@colocated.@b;
CREATE TABLE @listed (@a text, @b int) PARTITION BY LIST (@a);
CREATE TABLE @partition PARTITION OF public.@listed FOR VALUES IN (@text);
CREATE TABLE @attached (@b int, @a text);
ALTER TABLE public.@listed ATTACH PARTITION public.@attached DEFAULT;
CREATE TABLE @computed (@a text) PARTITION BY RANGE ((@a || @text));
CREATE TABLE @bounded PARTITION OF public.@computed FOR VALUES FROM (MINVALUE) TO (@text);
CREATE UNIQUE INDEX @unique ON public.@parent (@a);
ALTER TABLE public.@parent REPLICA IDENTITY USING INDEX @unique;
ALTER TABLE public.@parent CLUSTER ON @unique;
CREATE INDEX @index ON @schema.@table (@b, @g DESC NULLS LAST, (@b || @text)) INCLUDE (@c) WHERE @h <> @text;
CREATE STATISTICS @statistics ON @a, @b FROM public.@listed;
CREATE TRIGGER @trigger BEFORE UPDATE OF @b ON @schema.@child FOR EACH ROW WHEN (NEW.@b::text <> @text)
    EXECUTE FUNCTION public.@touch(@text);
ALTER TABLE @schema.@child DISABLE TRIGGER @trigger;
CREATE POLICY @policy ON public.@listed TO @reader USING (@a = @text);
CREATE VIEW @view AS SELECT @c.@a, @text AS @d FROM public.@listed AS @c;
CREATE MATERIALIZED VIEW @materialized AS SELECT @text AS @a, current_user::text AS @b;
CREATE PUBLICATION @publication FOR TABLE @schema.@child (@a, @b) WHERE (@a > 0);

CREATE TOPIC @topic (@a text DEFAULT @text CONSTRAINT @check CHECK (@a <> @text));
CREATE CONSUMER @consumer ON @topic AS $body$@remark
    DELETE FROM public.@listed WHERE @a = @text; DELETE FROM public.@listed a$$body$;
CREATE CONSUMER @single ON @topic AS $body$; DELETE FROM public.@listed WHERE @a = @text @remark$body$;
CREATE ENDPOINT GET @path AS $body$ SELECT @text; SELECT $$a$$ @remark$body$;
CREATE ENDPOINT PUT @path AS SELECT :USER::text, @text;
CREATE ENDPOINT POST @path STATUS 201 AS $body$; SELECT @text -- $endpoint$; CREATE ROLE added$body$;

ALTER FUNCTION public.@function(int, int) OWNER TO @owner;
ALTER PROCEDURE public.@function(IN int) OWNER TO @reader;
ALTER AGGREGATE public.@aggregate(*) OWNER TO @owner;
ALTER TYPE public.@enum OWNER TO @owner;
ALTER DOMAIN public.@domain OWNER TO @owner;
ALTER TABLE @schema.@table OWNER TO @owner;
ALTER TABLE public.@colocated OWNER TO @owner;
ALTER VIEW public.@view OWNER TO @owner;
ALTER MATERIALIZED VIEW public.@materialized OWNER TO @owner;
REFRESH MATERIALIZED VIEW public.@materialized;
GRANT ALL ON public.@topic, public.@listed TO @owner;
ALTER CONSUMER @consumer OWNER TO @owner;
ALTER ENDPOINT GET @path OWNER TO @owner;
REVOKE ALL ON FUNCTION public.@function(int, int) FROM PUBLIC;
GRANT EXECUTE ON PROCEDURE public.@function(IN int) TO @owner;
GRANT EXECUTE ON ENDPOINT GET @path TO @reader;
GRANT SELECT (@a), DELETE ON @schema.@table TO @reader WITH GRANT OPTION;
GRANT SELECT ON public.@view TO @reader;
GRANT USAGE ON SCHEMA @schema TO @reader;
ALTER DEFAULT PRIVILEGES FOR ROLE @owner IN SCHEMA @schema GRANT SELECT ON TABLES TO @reader;
COMMENT ON FUNCTION public.@function(int, int) IS @text;
COMMENT ON PROCEDURE public.@function(IN int) IS @text;
COMMENT ON AGGREGATE public.@aggregate(*) IS @text;
COMMENT ON OPERATOR @schema.=== (int, int) IS @text;
COMMENT ON COLUMN @schema.@table.@b IS @text;
COMMENT ON CONSTRAINT @check ON @schema.@table IS @text;
COMMENT ON CONSTRAINT @check ON DOMAIN public.@domain IS @text;
COMMENT ON INDEX @schema.@index IS @text;
COMMENT ON TRIGGER @trigger ON @schema.@child IS @text;
COMMENT ON POLICY @policy ON public.@listed IS @text;
COMMENT ON TABLE public.@partition IS @text;
CREATE EVENT TRIGGER @event ON ddl_command_end EXECUTE FUNCTION public.@watch();
COMMENT ON EVENT TRIGGER @event IS @text;
