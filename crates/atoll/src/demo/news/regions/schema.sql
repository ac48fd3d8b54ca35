-- The news platform in a cluster with regions. Users and their reads are stored in their own region, and every region
-- has the articles.

ALTER CLUSTER SET primary_region = 'beijing';

-- Each user is stored in the region that the row names. The default is the region of the client's node.
CREATE TABLE users (
    uid text NOT NULL UNIQUE,
    name text NOT NULL,
    gender text,
    email text,
    phone text,
    dept text,
    grade text,
    language text,
    region text NOT NULL DEFAULT gateway_region(),
    role text,
    prefer_tags text,
    obtained_credits int,
    created timestamp,
    PRIMARY KEY (region, uid)
) WITH (region_column = 'region');

-- Articles are read everywhere and rarely change.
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
) WITH (replication = 'global');

-- Each read is stored with its user, and moves with that user to another region.
CREATE TABLE reads (
    region text NOT NULL DEFAULT gateway_region(),
    rid bigint,
    uid text NOT NULL,
    aid text NOT NULL REFERENCES articles,
    read_at timestamp NOT NULL,
    read_time_s int,
    agree boolean,
    comment boolean,
    share boolean,
    PRIMARY KEY (region, rid),
    FOREIGN KEY (region, uid) REFERENCES users ON UPDATE CASCADE
) WITH (region_column = 'region');
CREATE INDEX ON reads (region, uid);
