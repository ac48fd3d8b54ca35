-- Returns the options of CREATE DATABASE for the current database's locale, and the name of its default collation.
SELECT CASE provider
        WHEN 'i' THEN format('LOCALE_PROVIDER icu ICU_LOCALE %L %s', locale, categories)
        WHEN 'c' THEN categories ELSE '' END,
    CASE WHEN provider = 'i' THEN 'ICU locale ' || locale || CASE WHEN rules <> '' THEN ' with rules' ELSE '' END
        WHEN provider = 'b' OR locale ~ '^(C|POSIX)([.]|$)' THEN 'C' ELSE 'libc locale ' || locale END
FROM (
    SELECT coalesce(j ->> 'datlocprovider', 'c') AS provider, j ->> 'daticurules' AS rules,
        coalesce(j ->> 'datlocale', j ->> 'daticulocale', j ->> 'datcollate') AS locale,
        format('LC_COLLATE %L LC_CTYPE %L', datcollate, datctype) AS categories
    FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()
) own
