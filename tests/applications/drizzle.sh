#!/usr/bin/env bash
# drizzle-kit, a migration tool for Node.js: pushes a schema, finds no difference to it, changes it, and reads it back.
source "$(dirname "$0")/common.sh"

install_node drizzle-kit@0.31 drizzle-orm@0.44 pg@8
cat >drizzle.config.ts <<'END'
export default {
  dialect: "postgresql", schema: "./schema.ts", out: "./out", schemaFilter: ["public", "blog"],
  dbCredentials: { url: process.env.DATABASE_URL },
};
END
cat >schema.ts <<'END'
import { sql } from "drizzle-orm";
import * as p from "drizzle-orm/pg-core";

export const role = p.pgEnum("role", ["reader", "writer"]);
export const users = p.pgTable("users", {
  id: p.integer().primaryKey().generatedAlwaysAsIdentity(),
  email: p.varchar({ length: 80 }).notNull().unique(),
  role: role().default("reader"),
  created: p.timestamp({ withTimezone: true }).defaultNow(),
});
export const blog = p.pgSchema("blog");
export const posts = blog.table("posts", {
  id: p.serial().primaryKey(),
  author: p.integer().references(() => users.id, { onDelete: "cascade" }),
  score: p.smallint().default(0),
  tags: p.jsonb(),
}, (t) => [p.index("by_tags").using("gin", t.tags), p.check("positive", sql`${t.score} >= 0`)]);
export const emails = p.pgView("emails").as((q) => q.select({ email: users.email }).from(users));
END

phase migrate
drizzle-kit generate
drizzle-kit migrate
drizzle-kit push --verbose | tee push.log
grep -q 'No changes detected' push.log

phase alter
sed -i 's/p.smallint()/p.integer()/; s/"writer"/&, "editor"/' schema.ts
drizzle-kit push --force
expect "INSERT INTO users (email, role) VALUES ('a@example.com', 'editor') RETURNING id" $'1\nINSERT 0 1'

phase pull
rm -r out
drizzle-kit pull
grep -q 'score: integer().default(0)' out/schema.ts
grep -q 'pgView("emails"' out/schema.ts
