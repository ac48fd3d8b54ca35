-- The locking query of an upsert skips a row that the upsert has already changed, so it must not be read ahead.
CREATE TABLE a (id int PRIMARY KEY, u int, p int, v int);
CREATE UNIQUE INDEX ON a (u) WHERE u <> 2;
INSERT INTO a (id, u, p, v) VALUES (3, 3, 2, 3), (7, 7, NULL, 3);
1: SET atoll.disabled_routes = 'cache, call, site_update';
1: INSERT INTO a AS t (id, u, v) SELECT t.id + 4, t.id + 4, t.v FROM a t ORDER BY t.id FOR SHARE ON CONFLICT (u) WHERE u <> 2 DO UPDATE SET p = 5;
2: SET atoll.disabled_routes = 'cache, call, site_update';
2: INSERT INTO a AS t (id, u, v) SELECT t.id + 4, t.id + 4, t.v FROM a t ORDER BY t.id FOR SHARE ON CONFLICT (u) WHERE u <> 2 DO UPDATE SET p = 6;
3: SET atoll.disabled_routes = 'cache, call, site_update';
3: INSERT INTO a AS t (id, u, v) SELECT t.id + 4, t.id + 4, t.v FROM a t ORDER BY t.id FOR SHARE ON CONFLICT (u) WHERE u <> 2 DO UPDATE SET p = 7;
