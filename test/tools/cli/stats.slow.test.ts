/** `tenants stats` reads every page of its lists. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

const filename = path.join(temporaryFolder(), "stats.db")

it.live("tenants stats shows more job types than fit in one page", () =>
  Effect.gen(function*() {
    const names = Array.range(1, 1_001)
    for (const batch of Array.chunksOf(names, 100)) {
      yield* Tenant.transact(Effect.forEach(batch, (name) => Jobs.make(name, { data: Schema.Null }).add("one", null)))
    }
    const args = ["tenants", "stats", "--store", `sqlite:${filename}`, "--tenant", "app", "--json"]
    const { types } = JSON.parse(yield* run(args, { write: () => true }))
    assert.deepStrictEqual(types.map(({ type }: any) => type.json), names)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })))))
