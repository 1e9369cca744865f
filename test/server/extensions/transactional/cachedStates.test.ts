/** Tests that `callTx` never continues from a cached state that is not the stored one. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { backgroundStep, race } from "../../../support/races.ts"

class Tally extends DgenServer.Service<Tally>()("Tally", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Uint8Array }),
  messages: {
    Add: DgenServer.call({ success: Schema.Int, transactional: true }),
    Spoil: DgenServer.call({ transactional: true })
  }
}) {}

const tally = Tally.behaviour({
  // The array is too large to be compared after each handler.
  init: Effect.succeed({ count: new Uint8Array(100_001) }),
  handlers: {
    Add: (_, { count }) => DgenServer.reply(count[0]! + 1, { count: count.map((n) => n + 1) }),
    Spoil: (_, state) => Effect.die(state.count[0] = 100)
  }
})

const add = tally.callTx("Add", undefined, { tuid: ["a"] })

race("a later transaction does not see what a crashed callee has changed in place", function*() {
  yield* Tenant.transact(add)
  yield* Effect.exit(Tenant.transact(tally.callTx("Spoil", undefined, { tuid: ["a"] })))
  assert.strictEqual(yield* Tenant.transact(add), 2)
})

race("concurrent calls that follow an earlier call of their transaction each see the previous result", function*() {
  const replies = yield* backgroundStep((tx) => {
    // On a remote store, all calls wait for their prefetch before the first one runs.
    tx.prefetch = () => Effect.yieldNow
    return Effect.andThen(add, Effect.all([add, add], { concurrency: 2 }))
  })
  assert.sameMembers([...replies], [2, 3])
})
