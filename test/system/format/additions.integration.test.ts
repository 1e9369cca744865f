/** The SQL views work beside the fields and tables that a later release may add without a new format (decision 33). */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend } from "effect-dgen"
import { VIEW_NAMES } from "../../../src/internal/backend/postgres/sql/views.ts"
import { freshSchema, run, server } from "../../backend/postgres/support.ts"
import { readExtendedDumps } from "./additions.ts"
import { readDumps } from "./fixtures.ts"
import { load } from "./rows.ts"

const readViews = Effect.fnUntraced(function*(dumps: ReadonlyArray<string>) {
  const schema = freshSchema()
  yield* Effect.provide(load(dumps), PostgresBackend.layer({ url: server.url, schema }))
  // The additions take space.
  return yield* Effect.forEach(
    VIEW_NAMES,
    (view) => run(`SELECT to_jsonb(v) - 'size_bytes' AS row FROM ${schema}.${view} v ORDER BY 1`)
  )
})

it.live("each SQL view has the same rows with and without the additions of a later release", () =>
  Effect.gen(function*() {
    const expected = yield* readViews(readDumps())
    for (const rows of expected) assert.isNotEmpty(rows)
    assert.deepStrictEqual(yield* readViews(readExtendedDumps()), expected)
  }))
