-- The statements of JDBC's CallableStatement, which declares results and OUT parameters as void (2278).
CREATE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 42'
CREATE FUNCTION split(n int, OUT half int, OUT rest numeric) LANGUAGE sql AS 'SELECT n / 2, n % 2'
CREATE PROCEDURE twice(n int, OUT doubled bigint, INOUT label text) LANGUAGE plpgsql AS 'BEGIN doubled := 2 * n; END'
SELECT * FROM answer($1) AS result -- 2278
SELECT * FROM answer($1) AS result -- 2278=null
SELECT * FROM upper($1, $2) AS result -- 2278 25=a
SELECT * FROM split($1, $2, $3) AS result -- 23=7 2278 2278
SELECT * FROM split($1, n => $2) AS result -- 2278 23=7
SELECT abs($1, answer($2)) -- 2278 2278
CALL twice($1, $2, $3) -- 23=4 2278 25=a
SELECT * FROM answer($1) AS result -- 23=1
SELECT * FROM split(n => $1) AS result -- 2278
