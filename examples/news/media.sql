-- The articles' texts, images and videos, keyed by the file names that the articles refer to.
CREATE TABLE media (
    name text PRIMARY KEY,
    blob text NOT NULL REFERENCES atoll.blobs
);

-- Upload the content with POST /blobs, which returns the blob's ID.
CREATE ENDPOINT PUT '/api/media/{name}' STATUS 201 RETURNS ROW AS
    INSERT INTO media VALUES (:name, :blob) ON CONFLICT (name) DO UPDATE SET blob = excluded.blob RETURNING name;
CREATE ENDPOINT GET '/api/media/{name}' RETURNS BLOB AS SELECT blob FROM media WHERE name = :name;
