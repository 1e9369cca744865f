/** Tests that a caller and the log learn why a store refuses transactions, although the library keeps retrying them. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { BackendError, DgenServer } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, inTenant, interceptedTenant, makeTests } from "../../support.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Till.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

const LOCKED = "the database is locked"

const locked = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: LOCKED }) })

/** Opens a client in a process whose writes fail while `store.isLocked` is set. */
const open = Effect.fnUntraced(function*(role: "host" | "client") {
  const store = { isLocked: false }
  const context = yield* interceptedTenant({ before: () => store.isLocked ? Effect.fail(locked) : Effect.void })
  if (role === "host") yield* inTenant(context)(Layer.build(Till.layerHost(behaviour)))
  yield* Effect.addFinalizer(() => Effect.sync(() => store.isLocked = false))
  return { store, till: yield* inTenant(context)(Till.client({ tuid: ["a"] })) }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "storeErrors")

  describe(`${name}: the store's last error`, () => {
    for (const role of ["host", "client"] as const) {
      const logs = captureLogs()
      test(
        `the timeout of a ${role}'s call names it, and it is logged once`,
        Effect.gen(function*() {
          const { store, till } = yield* open(role)
          store.isLocked = true
          const error = yield* Effect.flip(till.call("Add", undefined, { timeout: "3 seconds" }))
          assert.strictEqual(error._tag, "CallTimeout")
          assert.include(error.message, LOCKED)
          assert.notInclude(error.message, "runs the server")
          assert.strictEqual(logs.count(LOCKED), 1)
        }).pipe(Effect.provide(logs.layer))
      )
    }

    test(
      "calls that are rejected during an outage name it",
      Effect.gen(function*() {
        const { store, till } = yield* open("client")
        store.isLocked = true
        const call = Effect.flip(till.call("Add", undefined, { timeout: "2 seconds" }))
        const errors = yield* Effect.all(Array.replicate(call, 300), { concurrency: "unbounded" })
        assert.include(errors.map((error) => error._tag), "Overloaded")
        for (const error of errors) assert.include(error.message, LOCKED)
      })
    )

    test(
      "a timeout does not name an error from which the store had recovered",
      Effect.gen(function*() {
        const { store, till } = yield* open("client")
        const call = Effect.flip(till.call("Add", undefined, { timeout: "1 second" }))
        store.isLocked = true
        assert.include((yield* call).message, LOCKED)
        store.isLocked = false
        yield* call
        assert.include((yield* call).message, "until a process runs the server")
      })
    )
  })
})
