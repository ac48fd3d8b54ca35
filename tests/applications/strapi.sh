#!/usr/bin/env bash
# Strapi, a content management system: creates its schema, serves its REST API, and migrates a changed content type.
source "$(dirname "$0")/common.sh"

version=5.61.0
install_node --ignore-scripts --save-exact @strapi/{strapi,plugin-users-permissions}@$version pg@8.16.3
export NODE_ENV=production STRAPI_TELEMETRY_DISABLED=true
mkdir -p config public/uploads src/components/shared
cat >package.json <<JSON
{"name": "blog", "dependencies": {"@strapi/plugin-users-permissions": "$version"}}
JSON
cat >config/server.js <<JAVASCRIPT
module.exports = {
  host: '127.0.0.1', port: $((first_port + 9)), app: { keys: ['test'] }, logger: { updates: { enabled: false } },
};
JAVASCRIPT
cat >config/admin.js <<'JAVASCRIPT'
module.exports = {
  serveAdminPanel: false, ai: { enabled: false }, auth: { secret: 'test' }, apiToken: { salt: 'test' },
  transfer: { token: { salt: 'test' } }, secrets: { encryptionKey: 'test' },
};
JAVASCRIPT
echo "module.exports = { 'users-permissions': { config: { jwtSecret: 'test' } } };" >config/plugins.js
cat >config/database.js <<'JAVASCRIPT'
module.exports = { connection: { client: 'postgres', connection: { connectionString: process.env.DATABASE_URL } } };
JAVASCRIPT
cat >src/components/shared/link.json <<'JSON'
{"collectionName": "components_links", "info": {"displayName": "link"}, "attributes": {"url": {"type": "string"}}}
JSON

# content_type NAME ATTRIBUTES: defines a content type with drafts and the default REST API.
content_type() {
    local directory=src/api/$1
    local part
    mkdir -p "$directory"/{"content-types/$1",controllers,routes,services}
    cat >"$directory/content-types/$1/schema.json" <<JSON
{
  "kind": "collectionType", "collectionName": "$1s", "options": {"draftAndPublish": true}, "attributes": {$2},
  "info": {"singularName": "$1", "pluralName": "$1s", "displayName": "$1"}
}
JSON
    for part in controllers:Controller routes:Router services:Service; do
        echo "module.exports = require('@strapi/strapi').factories.createCore${part#*:}('api::$1.$1');" \
            >"$directory/${part%:*}/$1.js"
    done
}

article='"title": {"type": "string"}, "slug": {"type": "uid"}, "details": {"type": "json"},
    "author": {"type": "relation", "relation": "manyToOne", "target": "api::author.author", "inversedBy": "articles"},
    "tags": {"type": "relation", "relation": "manyToMany", "target": "api::tag.tag"},
    "links": {"type": "component", "component": "shared.link", "repeatable": true}'
content_type article "$article"', "views": {"type": "integer"}, "obsolete": {"type": "boolean"}'
content_type tag '"name": {"type": "string"}'
content_type author '"name": {"type": "string"},
    "articles": {"type": "relation", "relation": "oneToMany", "target": "api::article.article", "mappedBy": "author"}'

cp "$here/strapi.js" .
run() { timeout 900 node strapi.js "$1"; }

phase first-start
run start
expect "SELECT count(*) FROM admin_roles" 3
phase serve
run serve
expect 'SELECT count(*), count(published_at) FROM articles' '90|45'
phase migrate
content_type article "$article"', "views": {"type": "biginteger"}, "rating": {"type": "decimal"}'
run migrate
expect "SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
    WHERE attrelid = 'articles'::regclass AND attname IN ('views', 'obsolete', 'rating') ORDER BY 1" \
    $'rating|numeric(10,2)\nviews|bigint'
