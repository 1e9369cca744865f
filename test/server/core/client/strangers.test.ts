/** Tests that no caller's error quotes the data of another caller. `crashTimeouts.test.ts` covers timeouts. */
import { assert } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, References, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { inspect } from "node:util"
import { itVirtual } from "../../../support/itVirtual.ts"
import { captureLogs } from "../../support.ts"

const inMemory = Effect.provide(Tenant.layer(["strangers"]).pipe(Layer.provide(MemoryBackend.layer)))

const SECRET = "ada@example.com"

const definition = { state: Schema.String, messages: { Do: DgenServer.call({ payload: Schema.String }) } }

class Room extends DgenServer.Service<Room>()("Room", definition) {}

const behaviour = Room.behaviour({
  init: Effect.succeed(SECRET),
  handlers: {
    Do: (how, state) => {
      const reply = DgenServer.reply(undefined, state)
      if (how === "stop") return DgenServer.stop(`${SECRET} has left`, state)
      if (how === "throw") throw new Error(SECRET)
      if (how === "reject") return Effect.as(Transaction.get(["key"], SECRET as never), reply)
      return reply
    }
  }
})

const textOf = (exit: Exit.Exit<unknown, unknown>): string =>
  Exit.isSuccess(exit) ? "" : Cause.pretty(exit.cause) + inspect(Cause.squash(exit.cause), { showHidden: true })

for (const [method, consumeK] of [["call", 1], ["call", 10], ["priorityCall", 1]] as const) {
  for (const how of ["stop", "throw", "reject"]) {
    itVirtual(
      `only its own caller learns why a ${method} fails in a batch (${how}, consumeK ${consumeK})`,
      () =>
        Effect.gen(function*() {
          const room = yield* Room.start(behaviour, { tuid: [0], consumeK, deadLetterThreshold: 1 })
          const send = (payload: string) => Effect.map(Effect.exit(room[method]("Do", payload)), textOf)
          const [own, ...others] = yield* Effect.map(
            Effect.forEach(["", "", "", how, ""], send, { concurrency: "unbounded" }),
            (texts) => [texts[3]!, ...texts.toSpliced(3, 1)]
          )
          assert.include(own, SECRET)
          assert.notInclude([...others, yield* send("")].join(), SECRET)
        }).pipe(Effect.scoped, inMemory, Effect.provide(captureLogs().layer))
    )
  }
}

itVirtual("the debug log has the reason for which a handler has stopped its server", () =>
  Effect.gen(function*() {
    const logs = captureLogs()
    const room = yield* Effect.provide(Room.start(behaviour, { tuid: [0] }), [
      logs.layer,
      Layer.succeed(References.MinimumLogLevel, "Debug")
    ])
    yield* Effect.flip(room.call("Do", "stop"))
    assert.include((yield* Effect.flip(room.call("Do", ""))).message, `"Do" has stopped the server. The debug log has`)
    assert.strictEqual(logs.count(`${SECRET} has left`), 1)
  }).pipe(Effect.scoped, inMemory))

itVirtual("only the log says why the state of a server that callTx calls cannot be read", () =>
  Effect.gen(function*() {
    const messages = { Pay: DgenServer.call({ transactional: true }) }
    const state = DgenServer.versions(Schema.String).to(Schema.String, (email): string => {
      throw new Error(`unknown domain in ${email}`)
    })
    class Old extends DgenServer.Service<Old>()("Payee", { hosted: true, state: Schema.String, messages }) {}
    class Payee extends DgenServer.Service<Payee>()("Payee", { hosted: true, state, messages }) {}
    const parts = { init: Effect.succeed(""), handlers: { Pay: () => DgenServer.reply(undefined, SECRET) } }
    const address = { tuid: ["payee"] }
    const logs = captureLogs()
    yield* Tenant.transact(Old.behaviour(parts).callTx("Pay", undefined, address))
    const pay = Tenant.transact(Payee.behaviour(parts).callTx("Pay", undefined, address))
    const error = yield* Effect.flip(Effect.provide(pay, logs.layer))
    assert.deepInclude(error, { _tag: "StateError", server: "Payee", reason: "MigrationFailed" })
    assert.notInclude(textOf(Exit.fail(error)), SECRET)
    assert.strictEqual(logs.count(SECRET), 1)
  }).pipe(inMemory))
