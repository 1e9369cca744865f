/** Tests that the timeout of a call names the crash that has kept its reply away, and no crash that is over. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Layer, Logger, Redacted, Schedule, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../../../support/itVirtual.ts"

const inMemory = Effect.provide(
  Tenant.layer(["crashes"]).pipe(Layer.provide(MemoryBackend.layer), Layer.provideMerge(Logger.layer([])))
)

const definition = {
  state: Schema.Struct({ count: Schema.Int, pin: Schema.Redacted(Schema.String.check(Schema.isMaxLength(4))) }),
  messages: { Do: DgenServer.call({ payload: Schema.String, locks: true }) }
}

class Started extends DgenServer.Service<Started>()("Started", definition) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...definition, hosted: true }) {}

const init = Effect.succeed({ count: 0, pin: Redacted.make("") })

const Do = (how: string, state: typeof definition.state.Type, { attempt }: { readonly attempt: number }) => {
  if (how === "throw" || (how === "throw once" && attempt === 1)) throw new Error(`out of ink${"!".repeat(5_000)}`)
  if (how === "lock") return DgenServer.lock(state)
  if (how === "overflow") return DgenServer.reply(undefined, { ...state, count: 2 ** 53 })
  if (how === "secret") return DgenServer.reply(undefined, { ...state, pin: Redacted.make("hunter2") })
  return how === "no reply" ? DgenServer.noReply(state) : DgenServer.reply(undefined, state)
}

const locked = { Do: () => Effect.die(new Error("out of paper")) }
const defaults = { restart: Schedule.spaced("1 minute"), lockTimeout: "1 hour", deadLetterThreshold: 100 } as const

type Client = Pick<Started["Service"], "call">

const start = (options: DgenServer.HostOptions) =>
  Started.start(Started.behaviour({ init, handlers: { Do } }), { ...defaults, ...options, tuid: [0] }).pipe(
    Effect.provide(Started.layerLocked(locked))
  )

const host = (options: DgenServer.HostOptions, initial = init) =>
  Hosted.layerHost(Hosted.behaviour({ init: initial, handlers: { Do } }), { ...defaults, ...options }).pipe(
    Layer.provide(Hosted.layerLocked(locked)),
    Layer.build,
    Effect.andThen(Hosted.client({ tuid: [0] }))
  )

const timeoutOf = (client: Client, how: string) =>
  Effect.map(Effect.flip(client.call("Do", how)), (error) => {
    assert.strictEqual(error._tag, "CallTimeout")
    return error as DgenServer.CallTimeout
  })

for (const [kind, open] of [["started", start], ["hosted", host]] as const) {
  describe.each([["inline", 1], ["queued", 2]])(`a ${kind} server with %s calls`, (_, consumeK) => {
    for (
      const [how, text] of Object.entries({ throw: "out of ink", overflow: "count", secret: "pin", lock: "paper" })
    ) {
      itVirtual(
        `the call that crashes (${how}) and a later one both name its tag, and not its error`,
        () =>
          Effect.gen(function*() {
            const client = yield* open({ consumeK })
            for (const { message } of [yield* timeoutOf(client, how), yield* timeoutOf(client, "reply")]) {
              assert.include(message, `"Do" crashed. The log has the details`)
              assert.notInclude(message, text)
              assert.notMatch(message, /hunter2|may be slow/)
              assert.isBelow(message.length, 1_000)
            }
          }).pipe(Effect.scoped, inMemory)
      )
    }

    for (const how of ["throw", "throw once"]) {
      itVirtual(
        `after a crash that is over (${how}), a call without a reply lists the causes`,
        () =>
          Effect.gen(function*() {
            const client = yield* open({ consumeK, deadLetterThreshold: 2 })
            yield* Effect.exit(client.call("Do", how, { timeout: "1 hour" }))
            const { crash, message } = yield* timeoutOf(client, "no reply")
            assert.isUndefined(crash)
            assert.match(message, /thrown.*schema rejects.*no reply.*log.*servers get/)
          }).pipe(Effect.scoped, inMemory)
      )
    }
  })
}

itVirtual("a timeout names the crash of a hosted server's init", () =>
  Effect.gen(function*() {
    const client = yield* host({}, Effect.die(new Error("no default")))
    const { message } = yield* timeoutOf(client, "reply")
    assert.match(message, /In this process, .* crashed/)
    assert.notInclude(message, "no default")
  }).pipe(Effect.scoped, inMemory))

itVirtual(
  "a timeout that an application sends as a defect, as JSON or by its schema omits another caller's crash",
  () =>
    Effect.gen(function*() {
      const client = yield* host({})
      yield* timeoutOf(client, "throw")
      const error = yield* timeoutOf(client, "reply")
      const defect = yield* Schema.encodeEffect(Schema.Defect())(error)
      const encoded = yield* Schema.encodeEffect(DgenServer.CallTimeout)(error)
      assert.notInclude(JSON.stringify([error, encoded, defect, error.crash, error.stack]), "out of ink")
    }).pipe(Effect.scoped, inMemory)
)

itVirtual("a process remembers the crashes of 1,000 servers, and blames no other server", () =>
  Effect.gen(function*() {
    const healthy = yield* host({ consumeK: 2 })
    const crash = (id: number) => Effect.flatMap(Hosted.client({ tuid: [id] }), (client) => timeoutOf(client, "throw"))
    const errors = yield* Effect.forEach(Array.range(1, 1_001), crash, { concurrency: 200 })
    assert.isTrue(errors.every((error) => error.crash !== undefined))
    const again = yield* Effect.forEach(Array.range(1, 200), crash, { concurrency: 200 })
    assert.lengthOf(again.filter((error) => error.crash === undefined), 1)
    assert.isUndefined((yield* timeoutOf(healthy, "no reply")).crash)
  }).pipe(Effect.scoped, inMemory))
