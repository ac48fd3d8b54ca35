#!/usr/bin/env bash
# Wagtail: runs its migrations, publishes a page in the admin interface, and finds that page by full-text search.
source "$(dirname "$0")/common.sh"

install_python 'wagtail==6.3.*' 'psycopg[binary]'
wagtail start website >/dev/null
cd website
cat >website/settings/local.py <<PYTHON
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "$PGDATABASE"}}
WAGTAIL_ENABLE_UPDATE_CHECK = False
WAGTAIL_GRAVATAR_PROVIDER_URL = None
PYTHON
phase migrate
python manage.py migrate >"$work/migrate.log"

phase serve
python manage.py shell -c '
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from wagtail.models import Site

client = Client()
client.force_login(User.objects.create_superuser("editor"))
home = Site.objects.get().root_page
form = {"title": "Swimming in lagoons", "slug": "lagoons", "action-publish": "1"}
assert client.post(f"/admin/pages/add/home/homepage/{home.id}/", form).status_code == 302
call_command("update_index", verbosity=0)
for path in [
    "/lagoons/",
    "/search/?query=swim",
    "/admin/",
    f"/admin/pages/{home.id}/",
    "/admin/pages/search/?q=lago",
    "/admin/reports/site-history/",
]:
    assert b"Swimming in lagoons" in client.get(path).content, path
'
expect "SELECT live FROM wagtailcore_page WHERE slug = 'lagoons'" t
