-- A news platform in two cities. Users are stored on the site of their region, and their reads are co-located with
-- them. Science articles and the frequently queried read counts are replicated on both sites.

CREATE SITE beijing ENGINE embedded;
CREATE SITE hongkong ENGINE embedded;

-- Horizontal fragments by region.
CREATE TABLE users (
    uid text PRIMARY KEY,
    name text NOT NULL,
    gender text,
    email text,
    phone text,
    dept text,
    grade text,
    language text,
    region text NOT NULL,
    role text,
    prefer_tags text,
    obtained_credits int,
    created timestamp
) PARTITION BY LIST (region);
CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('Beijing') TABLESPACE beijing;
CREATE TABLE users_hk PARTITION OF users FOR VALUES IN ('Hong Kong') TABLESPACE hongkong;

-- Science articles are replicated on both sites. Technology articles are stored on one.
CREATE TABLE articles (
    aid text PRIMARY KEY,
    title text NOT NULL,
    category text NOT NULL,
    abstract text,
    tags text,
    authors text,
    language text,
    text text,
    image text,
    video text,
    created timestamp
) PARTITION BY LIST (category);
CREATE TABLE articles_science PARTITION OF articles FOR VALUES IN ('science')
    WITH (sites = 'beijing, hongkong', replication = 'all');
CREATE TABLE articles_technology PARTITION OF articles FOR VALUES IN ('technology') TABLESPACE hongkong;

-- Derived fragmentation: each read is stored on the same site as its user.
CREATE TABLE reads (
    rid bigint PRIMARY KEY,
    uid text NOT NULL,
    aid text NOT NULL,
    read_at timestamp NOT NULL,
    read_time_s int,
    agree boolean,
    comment boolean,
    share boolean
) WITH (colocate_with = 'users', colocate_on = 'uid');
