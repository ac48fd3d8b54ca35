# Sends requests to Redmine within its process. The argument is the port of a node that Redmine is not connected to.

SESSION = ActionDispatch::Integration::Session.new(Rails.application)
OTHER_NODE = PG.connect(port: ARGV.fetch(0))

def request(method, path, status, **params)
  SESSION.process(method, path, params: params, headers: { 'X-Redmine-API-Key' => KEY })
  raise "#{method} #{path} returned #{SESSION.status}: #{SESSION.response.body}" unless SESSION.status == status

  SESSION.response.body
end

Setting.rest_api_enabled = '1'
Setting.notified_events = []
admin = User.find_by!(login: 'admin')
admin.update!(must_change_passwd: false)
KEY = admin.api_key

# The second request of each pair fails a uniqueness validation. That of the login ignores case.
[201, 422].zip(%w[ann ANN]) do |status, login|
  request :post, '/projects.json', status, project: { name: 'Reef', identifier: 'reef' }
  request :post, '/users.json', status, user: { login: login, firstname: 'A', lastname: 'B', mail: "#{status}@example.com" }
end
request :post, '/projects/reef/issues.json', 201, issue: { subject: 'Lagoon is too shallow' }
id = Issue.last.id
request :post, '/projects/reef/issues.json', 201, issue: { subject: 'Dredge', parent_issue_id: id }
request :put, "/issues/#{id}.json", 204, issue: { notes: 'Wait for the tide.' }
request :post, '/time_entries.json', 201, time_entry: { issue_id: id, hours: 2, activity_id: TimeEntryActivity.first.id }
request :put, '/projects/reef/wiki/Wiki.json', 201, wiki_page: { text: 'The Lagoon' }
%W[
  /issues/#{id} /issues?set_filter=1&group_by=status&t[]=spent_hours&sort=total_spent_hours /search?q=TIDE /activity
  /issues/gantt /issues/calendar /projects/reef/wiki /time_entries/report?criteria[]=issue&columns=week
].each { |path| raise "#{path} lacks the issue" unless request(:get, path, 200).include?('Lagoon') }
request :delete, "/issues/#{Issue.find_by!(subject: 'Dredge').id}.json", 204

# Outside a transaction, ActiveRecord prepares its statements again.
OTHER_NODE.exec('ALTER TABLE issues ADD COLUMN depth int DEFAULT 3')
raise 'the new column is missing' unless Issue.find(id)[:depth] == 3

# Inside one, it fails once, as on PostgreSQL, and then discards all its statements.
OTHER_NODE.exec('ALTER TABLE issues ADD COLUMN width int')
begin
  Issue.transaction { Issue.find(id) }
  raise 'the prepared statement has not expired'
rescue ActiveRecord::PreparedStatementCacheExpired
  request :put, "/issues/#{id}.json", 204, issue: { done_ratio: 50 }
end
