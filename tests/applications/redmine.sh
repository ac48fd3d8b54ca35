#!/usr/bin/env bash
# Redmine, a Rails application: runs its migrations, and serves its pages and API, also after ADD COLUMN.
source "$(dirname "$0")/common.sh"

# Debian's package keeps its configuration and state in system directories, to which its symbolic links lead.
cp -r /usr/share/redmine .
cd redmine
rm Gemfile.lock instances config/database.yml
sed -i "s|/usr/share/redmine|$PWD|" Gemfile
export RAILS_ENV=production REDMINE_INSTANCE=default REDMINE_LANG=en SECRET_KEY_BASE=test SCHEMA=$work/schema.rb
mkdir -p instances/default/{config,log,tmp}
echo 'production: {adapter: postgresql}' | tee config/database.yml >instances/default/config/database.yml

bundle install --local --quiet
bundle exec rake db:migrate db:schema:dump >"$work/migrate.log" 2>&1
bundle exec rake redmine:load_default_data
grep -q 'create_table "issues"' "$SCHEMA"
bundle exec ruby -r ./config/environment "$here/redmine.rb" "${ports[2]}"
expect 'SELECT subject, done_ratio FROM issues' 'Lagoon is too shallow|50'
