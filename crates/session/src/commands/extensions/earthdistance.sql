-- The objects of the built-in extension earthdistance that use its domain. The others are in the `sql` crate.

CREATE DOMAIN earth AS @extschema:cube@.cube
    CONSTRAINT not_point CHECK (@extschema:cube@.cube_is_point(VALUE))
    CONSTRAINT not_3d CHECK (@extschema:cube@.cube_dim(VALUE) <= 3)
    CONSTRAINT on_surface
        CHECK (abs(@extschema:cube@.cube_distance(VALUE, '(0)'::@extschema:cube@.cube) / earth() - 1) < 1e-6::float8);

CREATE FUNCTION ll_to_earth(float8, float8) RETURNS earth LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN @extschema:cube@.cube(ARRAY[
    earth() * cos(radians($1)) * cos(radians($2)),
    earth() * cos(radians($1)) * sin(radians($2)),
    earth() * sin(radians($1))
])::earth;

CREATE FUNCTION latitude(earth) RETURNS float8 LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN degrees(asin(float8larger(-1, float8smaller(1, @extschema:cube@.cube_ll_coord($1, 3) / earth()))));

CREATE FUNCTION longitude(earth) RETURNS float8 LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN degrees(atan2(@extschema:cube@.cube_ll_coord($1, 2), @extschema:cube@.cube_ll_coord($1, 1)));

CREATE FUNCTION earth_distance(earth, earth) RETURNS float8 LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN sec_to_gc(@extschema:cube@.cube_distance($1, $2));

CREATE FUNCTION earth_box(earth, float8) RETURNS @extschema:cube@.cube LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN @extschema:cube@.cube_enlarge($1, gc_to_sec($2), 3);
