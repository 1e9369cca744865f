/** Tests that redacted parts of a payload reach the handler and are never displayed. */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Logger, Redacted, Schema } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import * as util from "node:util"
import { storeSuite } from "../support/storeSuite.ts"
import * as DgenServer from "./hostable.ts"
import { fastRestart, makeTests, until } from "./support.ts"

const SECRET = "4111-1111-1111"

class Account extends DgenServer.Service<Account>()("Account", {
  state: Schema.Int,
  messages: {
    Pay: DgenServer.call({
      payload: { card: Schema.Redacted(Schema.String), name: Schema.String },
      success: Schema.Int
    }),
    Put: DgenServer.cast({ payload: { card: Schema.Redacted(Schema.String.check(Schema.isMaxLength(5))) } })
  }
}) {}

const makeBehaviour = (isBroken: () => boolean) =>
  Account.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Pay: ({ card }, n) =>
        isBroken() ? Effect.die({ failed: "to pay", with: card }) : DgenServer.reply(Redacted.value(card).length, n),
      Put: ({ card }) => Effect.die(new Error(`cannot put ${card}`, { cause: card }))
    }
  })

const printed = (value: unknown) => util.inspect(value, { depth: 20 }) + JSON.stringify(value) + String(value)

storeSuite((name, backend) => {
  const live = makeTests(backend, "secrets")
  describe(`${name}: redacted payloads`, () => {
    live(
      "a redacted value is not displayed by dead letters, logs or errors, and survives a requeue",
      Effect.gen(function*() {
        const lines: Array<string> = []
        const letters: Array<DgenServer.DeadLetter> = []
        const log = Logger.layer([
          Logger.make(({ cause, message }) => void lines.push(printed(message) + printed(cause) + Cause.pretty(cause)))
        ])
        let isBroken = true
        const server = yield* Account.start(makeBehaviour(() => isBroken), {
          ...fastRestart,
          tuid: ["Account"],
          deadLetterThreshold: 2
        })
          .pipe(
            Effect.provide([log, Account.layerDeadLetter((letter) => Effect.sync(() => void letters.push(letter)))])
          )
        const error = yield* Effect.flip(
          Effect.provide(server.call("Pay", { card: Redacted.make(SECRET), name: "Ada" }), log)
        )
        const peek = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(Account.queue())), (page) => page.items)
        const [storedLetter] = yield* peek
        yield* until(Effect.sync(() => letters.length), (length) => length === 1)
        for (const shown of [storedLetter, error, letters[0], ...lines]) assert.notInclude(printed(shown), SECRET)
        assert.include(printed(storedLetter), "Ada")
        assert.strictEqual(Redacted.value((storedLetter!.payload as any).card), SECRET)
        assert.strictEqual(Redacted.value((letters[0]!.payload as any).card), SECRET)
        isBroken = false
        yield* Tenant.transact(DgenQueue.requeue(Account.queue(), storedLetter!.id))
        yield* until(peek, (all) => all.length === 0)
        assert.strictEqual(yield* server.call("Pay", { card: Redacted.make(SECRET), name: "Ada" }), SECRET.length)
      })
    )
    live(
      "an InvalidPayload error does not reveal a redacted value",
      Effect.gen(function*() {
        const server = yield* Account.start(makeBehaviour(() => true), { ...fastRestart, tuid: ["Account"] })
        for (
          const payload of [
            { card: SECRET, name: "Ada" },
            { card: Redacted.make({ number: SECRET }), name: "Ada" },
            { card: Redacted.make(SECRET), name: Redacted.make(SECRET) },
            { name: "Ada", number: SECRET }
          ]
        ) {
          const error: any = yield* Effect.flip(server.call("Pay", payload as any))
          assert.strictEqual(error._tag, "InvalidPayload")
          assert.notInclude(printed(error) + error.message, SECRET)
        }
        const long: any = yield* Effect.flip(server.cast("Put", { card: Redacted.make(SECRET) }))
        assert.strictEqual(long._tag, "InvalidPayload")
        assert.notInclude(printed(long) + long.message, SECRET)
      })
    )
  })
})
