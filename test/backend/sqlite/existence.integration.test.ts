/** SQLite checks the commits of other processes by value, which must not hide the removal of a job that an add has found. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { Backend, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { CHANGES, EXISTENCE_READS, overtaken } from "../../jobs/existence.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { openConnection } from "./support.ts"

const folder = temporaryFolder()

const otherProcess = Effect.fnUntraced(function*(filename: string) {
  const { begin } = yield* openConnection(filename)
  const backend = Layer.succeed(Backend.Backend, { ...yield* Backend.Backend, begin })
  return yield* Layer.build(Layer.fresh(Layer.provide(Tenant.layer(["app"]), backend)))
})

for (const [policy, { add, result }] of Object.entries(EXISTENCE_READS)) {
  it.live(`an add with the policy ${policy} conflicts only with another process's removal of the job`, () => {
    const filename = path.join(folder, `${policy}.db`)
    const local = Layer.provideMerge(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
    return Effect.gen(function*() {
      const other = yield* otherProcess(filename)
      for (const { change, isKept, name, prepare, type } of CHANGES) {
        const job = yield* Effect.provide(prepare(name), other)
        const outcome = yield* overtaken(add(type, name), Effect.provide(change(name, job), other))
        assert.deepStrictEqual(outcome, isKept ? { attempts: 1, result } : { attempts: 2, result: "added" }, name)
        yield* type.removeAll()
      }
    }).pipe(Effect.scoped, Effect.provide(Layer.merge(local, Logger.layer([]))))
  })
}
